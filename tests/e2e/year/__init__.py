"""The ordinary year: no ordinary event changes data or leaves an alarm. See test_year.py."""
