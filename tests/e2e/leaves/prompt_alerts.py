"""The patch that shortens the delays of alerts."""

from ..harness.patched_daemon import patched

PROMPT = patched(
    "from peernode.features.leaves import summary, summary_channel\n"
    "summary.SUMMARY_INTERVAL_S = summary.METERED_SUMMARY_INTERVAL_S = summary_channel.SUMMARY_INTERVAL_S = 0.5"
)
"""Lifts the limit on the rate of summaries, which a shop that is broken and fixed within seconds would reach."""
