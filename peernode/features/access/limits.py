"""The limits of logins and users, each with its reason."""

AUDIT_READS_INTERVAL_S = 600.0
"""The same interval for administrative calls that only read, which `logs --follow` and others repeat all the time."""
PASSWORD_CHARS_MIN = 32
"""The shortest password that an operator may supply. Its hash is fast, so it must be too long to guess."""
