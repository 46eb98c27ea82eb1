"""The error of a script that was stopped."""

KILLED = b"-ERR Script killed by user with SCRIPT KILL..."
