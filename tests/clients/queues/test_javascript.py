"""Runs javascript_checks.mjs, whose process must end by itself and without warnings."""

import os
import subprocess
from pathlib import Path

from servers import LONG, Broker


def test_library_passes_its_own_checks(broker, name, tmp_path):
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert"
    subprocess.run([*command.split(), "-subj", "/CN=queen.test"], cwd=tmp_path, check=True)
    settings = {"QUEEN_TLS_CERT": tmp_path / "cert", "QUEEN_TLS_KEY": tmp_path / "key"}
    with Broker(**settings) as secure:
        script = Path(__file__).with_name("javascript_checks.mjs")
        command = ["node", "--expose-gc", script, broker.url, secure.url, tmp_path / "cert", name]
        result = subprocess.run(command, env={"PATH": os.environ["PATH"]}, stderr=subprocess.PIPE, timeout=LONG)
    assert (result.returncode, result.stderr) == (0, b""), result.stderr.decode()
