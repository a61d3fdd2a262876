systemd-sysusers @PACKAGE@.conf
    # A unit starts only if its configuration exists.
    for unit in @UNITS@; do
        if deb-systemd-helper --quiet was-enabled "$unit"; then
            deb-systemd-helper enable "$unit" >/dev/null || true
        else
            deb-systemd-helper update-state "$unit" >/dev/null || true
        fi
    done
    if [ -d /run/systemd/system ]; then
        systemctl --system daemon-reload >/dev/null || true
        deb-systemd-invoke restart @UNITS@ >/dev/null || true
    fi
