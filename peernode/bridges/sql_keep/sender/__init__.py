"""`sql keep --send-only`: publishes a file that it only reads, without a lease.

sending_loop.py runs the command, sender.py stores the versions, and succession.py decides whether the file may
replace the cluster's version. The file is read through ../passive/, and ../shared/sent_format.py has the records.
"""
