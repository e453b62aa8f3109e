"""The version of this code. An editable install's metadata stays unchanged by `git pull`."""

VERSION = "0.17.0"
