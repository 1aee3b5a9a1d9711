"""Sets and sequences of units, as lists of ranges."""

Spans = list[tuple[int, int]]  # each from its start to its stop


def length(spans: Spans) -> int:
    total = 0
    for start, stop in spans:
        total += stop - start
    return total


def units(spans: Spans) -> list[int]:
    return [unit for start, stop in spans for unit in range(start, stop)]


def split(spans: Spans, count: int) -> tuple[Spans, Spans]:
    for at, (start, stop) in enumerate(spans):
        if count <= 0:
            return spans[:at], spans[at:]
        if count < stop - start:
            return [*spans[:at], (start, start + count)], [(start + count, stop), *spans[at + 1 :]]
        count -= stop - start
    return spans[:], []


def merged(spans: Spans) -> Spans:
    result: Spans = []
    for start, stop in sorted(spans):
        if result and start <= result[-1][1]:
            result[-1] = (result[-1][0], max(stop, result[-1][1]))
        else:
            result.append((start, stop))
    return result


def below(spans: Spans, end: int) -> Spans:
    return [(start, min(stop, end)) for start, stop in spans if start < end]


def without(spans: Spans, others: Spans) -> Spans:
    """The result is sorted."""
    result, gaps = [], merged(others)[::-1]
    for start, stop in merged(spans):
        while gaps and gaps[-1][0] < stop:
            low, high = gaps[-1]
            result += [(start, low)] if start < low else []
            start = max(start, high)
            if high > stop:
                break
            gaps.pop()
        result += [(start, stop)] if start < stop else []
    return result


def common(spans: Spans, others: Spans) -> Spans:
    """The result is sorted."""
    return without(spans, without(spans, others))
