"""The search for a learning rate among 1 and 3 times the powers of ten."""

from collections.abc import Callable

RATES = [float(f"{a}e{b}") for b in range(-6, 2) for a in (1, 3)]


def climbed(score: Callable[[float], float], rate: float) -> float:
    """Return a rate whose score beats both neighbors'; ``score`` should cache."""
    i = RATES.index(rate)
    best = max(rate, *RATES[max(i - 1, 0) : i + 2], key=score)
    return rate if best == rate else climbed(score, best)
