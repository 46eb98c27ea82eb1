"""How entries spread: last-write-wins merge, batches of new entries, delta sync. What clients ask is in requests/."""
