"""Runs each case of javascript_push_order.mjs in a process of its own."""

import re
import subprocess
from pathlib import Path

import pytest
from remote import NODE
from servers import LONG

SCRIPT = Path(__file__).with_name("javascript_push_order.mjs")


@pytest.mark.parametrize("case", re.findall(r"^  (\w+): ", SCRIPT.read_text().partition("const cases")[2], re.M))
def test_javascript_push_order(case: str) -> None:
    subprocess.run([NODE, SCRIPT, case], check=True, timeout=LONG)
