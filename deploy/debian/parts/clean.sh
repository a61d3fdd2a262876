dpkg -L @PACKAGE@ | sed -n 's|/[^/]*\.py$|/__pycache__|p' | sort -u | xargs -d '\n' rm -rf
