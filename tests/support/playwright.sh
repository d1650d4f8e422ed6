# Sourced to install Chromium and Playwright. Sets `venv` to the Python environment.
set -euo pipefail
require_programs curl python3 chromium
require_venv
venv=$target_dir/playwright
[ -d "$venv" ] || python3 -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check playwright==1.66.1
