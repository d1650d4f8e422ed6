"""The products, with their prices and initial stock."""

import json
from pathlib import Path

PRODUCTS = json.loads(Path(__file__).with_name("products.json").read_text())
