"""A token bucket, which limits the rate of a leaf's status reports, tag changes and answers to requests."""


class TokenBucket:
    """A rate limiter that gains a token in each `interval_s`, and holds at most `burst` of them."""

    def __init__(self, interval_s: float, burst: int) -> None:
        self._interval_s, self._burst = interval_s, burst
        self._full_at_s = 0.0

    def allows(self, now_s: float, tokens: int = 1) -> bool:
        return max(self._full_at_s - now_s, 0) <= (self._burst - tokens) * self._interval_s

    def take(self, now_s: float, tokens: int = 1) -> bool:
        """Remove tokens if there are enough, and return whether there were."""
        if is_allowed := self.allows(now_s, tokens):
            self._full_at_s = max(self._full_at_s, now_s) + tokens * self._interval_s
        return is_allowed

    def refund(self, tokens: int) -> None:
        self._full_at_s -= tokens * self._interval_s
