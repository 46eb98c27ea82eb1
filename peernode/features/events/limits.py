"""The limits of events, each with its reason."""

from peernode.protocol.limits import REPLAY_BUFFER_BYTES_MAX

EVENTS_AT_ONCE_MAX = 500
"""Events that are sent to one subscriber at a time, which takes about 2 ms. More follow when it has read them."""

POSITION_DELAY_S = 1.0
"""How long a subscriber's position may lack events of other topics. One notification then covers all of them."""

POSITION_LAG_BYTES_MAX = REPLAY_BUFFER_BYTES_MAX // 8
"""How many bytes of events a subscriber's position may lack, so that the peers still have them after a crash."""
