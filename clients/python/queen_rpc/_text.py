"""Text from outside the broker's protocol: files, variables and HTTP responses."""

from codecs import BOM_UTF8


def without_bom(text: bytes) -> bytes:
    """Removes a UTF-8 byte order mark, as PowerShell writes one. Other encodings are not detected."""
    return text.removeprefix(BOM_UTF8)
