"""Tests of the job queue, its command and Celery, on real daemons."""
