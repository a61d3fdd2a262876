# The agent announces at its start whether it has torch.
    if [ -d /run/systemd/system ]; then
        deb-systemd-invoke try-restart fog-agent.service >/dev/null || true
    fi
