# Sourced to install Chromium and Playwright. Sets `venv` to the Python environment.
set -euo pipefail
require_programs curl python3 chromium
python3 -c 'import venv, ensurepip' 2>/dev/null || apt_install python3-venv
venv=$PWD/target/playwright
[ -d "$venv" ] || python3 -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check playwright==1.66.1
