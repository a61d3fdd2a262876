# Services cannot write bytecode. Some libraries hold files for a newer Python, which do not compile.
    dpkg -L @PACKAGE@ | grep '\.py$' | xargs -d '\n' -n 500 -P "$(nproc)" /usr/lib/foglearn/bin/python -I -m compileall -qq 2>/dev/null || true
