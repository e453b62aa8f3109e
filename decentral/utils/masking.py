"""Masks secrets in whatever a run stores, shows or sends. Start at `masked`.

A secret is the password in a URL, or a text whose name marks it, such as `hf_token` or `api_key`.
"""

import re
from collections.abc import Mapping
from typing import Any

MASK = "***"
MIN_LENGTH = 8  # of a secret that is also masked where it has no name; "1" occurs by chance
# Both patterns match the end of a name in lower case, with underscores between its words.
_SECRET_NAME = re.compile(
    r"(^|_)(password|passwd|passphrase|secret|authorization"
    r"|(api|access|account|private|secret|hf|wandb)_?key|(access|api|auth|hf|hub)_?token)$"
)
_TOKEN_NAME = re.compile(r"(^|_)token$")
_LONG_TOKEN = re.compile(r"[\w.+/=~%&:-]{16,}")  # unlike a tokenizer's, such as <pad> or [MASK]
_LONG_KEY = re.compile(r"[\w-]*(?=[a-zA-Z]*\d)[a-zA-Z\d]{24}[\w-]*")  # unlike a column or a path
_URL_PASSWORD = re.compile(
    r"(://[^\s/@:\[]*:)(?!\d*/)[^\s@]+(?:@[^\s@/]+)*(?=@)"  # user:PASSWORD@, but not host:80/a@b
    r"|(https?://)[\w-]{16,}(?=@)"  # a token in place of the user
    r"|([?&](?:sig|[\w-]*Signature)=)[^\s&'\"]+"  # of a signed URL
)
# In the query of a URL, a command line or the description of an object.
_ASSIGNMENT = re.compile(r"(?<![\w-])([\w-]+)=('?)(?=((?<=')[^']+|[^\s&'\",;)>]+))")


def masked(value: Any, name: str = "") -> Any:
    """Return the plain data `value` with `MASK` in place of each secret. `name` is its key."""
    if isinstance(value, Mapping):
        return {key: masked(item, str(key)) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(masked(item, name) for item in value)
    if not isinstance(value, str):
        return value
    if _is_secret(name, value):
        return MASK
    text = _URL_PASSWORD.sub(lambda match: (match[1] or match[2] or match[3]) + MASK, value)
    for match in reversed([*_ASSIGNMENT.finditer(text)]):
        if _is_secret(match[1], match[3]) and match[3] not in ("...", "True", "False", "None"):
            text = text[: match.start(3)] + MASK + text[match.end(3) :]
    return value if text == value else text  # `value` may be of a subclass


def _is_secret(name: str, text: str) -> bool:
    name = re.sub(r"[.-]|(?<=[a-z])(?=[A-Z])", "_", name).lower()
    if _TOKEN_NAME.search(name) and _LONG_TOKEN.fullmatch(text):
        return True
    if name.endswith("_key") and _LONG_KEY.fullmatch(text):
        return True
    return bool(text and _SECRET_NAME.search(name))


def secrets_in(value: Any, key: str = "") -> list[tuple[str, str]]:
    """List the texts in `value` that have a secret or its mask, each after its dotted key.

    The key of a list's item is that of the list, which an override replaces as a whole.
    """
    if isinstance(value, Mapping):
        prefix = f"{key}." if key else ""
        return [
            pair for name, item in value.items() for pair in secrets_in(item, f"{prefix}{name}")
        ]
    if isinstance(value, list | tuple):
        return [(key, text) for item in value for _, text in secrets_in(item, key)]
    if not isinstance(value, str):
        return []
    example = value.replace(MASK, "x0" * 12)
    return [(key, value)] if masked(example, key) != example else []


def without(secrets: Mapping[str, str], text: str) -> str:
    """Replace each of the known `secrets` in `text` by its value in that mapping."""
    for secret, replacement in secrets.items():
        if len(secret) >= MIN_LENGTH:
            text = text.replace(secret, replacement)
    return text
