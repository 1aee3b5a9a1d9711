"""Renders a snapshot as one HTML file, which has no script and loads nothing else."""

import functools
import html
import pathlib
import time
from collections.abc import Iterator

from papilio._diloco.rules import noise
from papilio._ledger.display import plain
from papilio._miners.status import plots, snapshot
from papilio._miners.status.plots import Series
from papilio._miners.status.snapshot import Event, Member, Snapshot

FILE = "index.html"
LEDGER = "published.ledger"
MARK = (
    '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="generator" content="papilio">'
)
MOST_ROWS = 2000
_HEAD = (
    '<meta name="viewport" content="width=device-width, initial-scale=1">'
    '<meta http-equiv="Content-Security-Policy" '
    "content=\"default-src 'none'; style-src 'unsafe-inline'\">"
)
_COLUMNS = ("Score", "Paid samples", "Pending", "Failed", "Audits passed", "Upload", "Round trip")
_VERBS = {
    "started": "started this page",
    "restarted": "was restarted",
    "convicted": "was convicted",
    "revoked": "was revoked",
}
_NO_LOSS = (
    "<div><h2>Loss</h2><p>The script has reported no loss yet. It does so with "
    "<code>job.report_loss(loss)</code>.</p></div>"
)


@functools.cache
def _style() -> str:
    return pathlib.Path(__file__).with_name("page.css").read_text()


def _text(value: object) -> str:
    return html.escape(plain(str(value)))


def _date(when: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(when))


def _row(one: Member) -> str:
    rate, rtt = one.bytes_per_second, one.rtt_seconds
    audits = one.audits + one.void_audits
    void = f" <small>{one.void_audits:,} void</small>" if one.void_audits else ""
    trials = f" <small>{one.failed_trials:,} of {one.trials:,} trials failed</small>"
    figures = (
        f"{one.score:.2%}",
        f"{one.paid_samples:,} <small>of {one.samples:,}</small>",
        f"{one.pending_samples:,}",
        f"{one.failed_samples:,}",
        f"{one.audits - one.failed_audits:,} of {audits:,}{void}" if audits else "–",
        "–" if rate is None else f"{rate * 8e-6:,.1f} Mbit/s",
        "–" if rtt is None else f"{rtt * 1e3:,.{int(rtt < 0.01)}f} ms",
    )
    cells = (f'<td data-label="{a}">{b}</td>' for a, b in zip(_COLUMNS, figures, strict=True))
    return (
        f"<tr><td><bdi>{_text(one.name)}</bdi> "
        f"<small>{_text(one.role)}, invitation {one.invitation:d}</small></td>{''.join(cells)}"
        f'<td><b class="{_text(one.state)}">{_text(one.state)}</b> '
        f"<small>{_text(one.reason)}</small>{trials if one.failed_trials else ''}</td></tr>"
    )


def _event(one: Event) -> str:
    when, verb = f"{_date(one.time)}, round {one.round:,}", _VERBS.get(one.kind, one.kind)
    return f"<li><time>{when}</time> <bdi>{_text(one.name)}</bdi> {_text(verb)}.</li>"


def _state(now: Snapshot) -> str:
    if now.finished:
        return "<b>Finished.</b> The training has reached its end."
    if now.running:
        return '<b class="counted">Running.</b> This page changes after every round.'
    return "<b>Paused.</b> This page's validator has stopped before the end of the training."


def _figures(now: Snapshot) -> Iterator[tuple[str, str]]:
    step, steps, epoch, epochs, data_used = now.progress
    if epoch is not None:
        yield "Epoch", f"{epoch:,} of {epochs:,}" if epochs else f"{epoch:,}"
    if data_used is not None and not now.finished:
        yield "Data used in this epoch", f"{int(100 * data_used)}%"
    if step is not None:
        yield "Step", f"{step:,} of {steps:,}" if steps else f"{step:,}"
    yield "Round", f"{now.round:,}"
    yield "Samples", f"{now.samples:,}"
    if losses := [one.loss for one in now.history if one.loss is not None]:
        yield "Loss", f"{losses[-1]:.4g}"
    yield "Members", f"{sum(one.is_present for one in now.members):,}"
    if now.places and now.running:
        yield "Places in use", f"{len(now.working_miners()):,} of {now.places:,}"


def _plots(now: Snapshot) -> str:
    period = min(one.time for one in now.history), max(one.time for one in now.history)
    restarts = [one.time for one in now.events if one.kind == "restarted"]
    loss = Series("", "first", [(p.time, p.loss) for p in now.history if p.loss is not None])
    members = [
        Series("counted", "second", [(one.time, one.counted) for one in now.history]),
        Series("present", "first", [(one.time, one.present) for one in now.history]),
    ]
    first = plots.plot("Loss", [loss], period, restarts, counts=False) if loss.points else _NO_LOSS
    return first + plots.plot("Members", members, period, restarts, counts=True)


def _parts(now: Snapshot) -> Iterator[str]:
    title = f"Papilio job {_text(now.job)}"
    yield f'{MARK}{_HEAD}<meta http-equiv="refresh" content="60">'
    yield f"<title>{title}</title><style>{_style()}</style><h1>{title}</h1>"
    yield f"<p><small>Updated {_date(now.time)}. All times are UTC.</small></p>"
    yield f"<p>{_state(now)}</p>"
    yield f"<dl>{''.join(f'<div><dt>{a}</dt><dd>{b}</dd></div>' for a, b in _figures(now))}</dl>"
    if now.code and now.running and not now.finished:
        yield "<p>To take part, install Papilio and run:</p>"
        yield f'<code class="join">papilio run --join {_text(now.code)}</code>'
    if not now.history:
        yield "<p>The first round has not ended yet.</p>"
        return
    yield f'<div class="plots">{_plots(now)}</div>'
    if not now.finished or now.noise_share is not None:  # it helps to plan the next job
        yield f"<h2>Size of the pool</h2><p>{noise.advice(now.noise_share)}</p>"
    yield f"<h2>Events</h2><ul>{''.join(map(_event, reversed(now.events)))}</ul>"
    yield "<h2>Standings</h2><p><small>Samples are pending until an audit decides whether they are"
    yield "paid. Only other validators record a validator."
    if len(now.members) > MOST_ROWS:
        yield f"The table has the first {MOST_ROWS:,} of {len(now.members):,} members."
    head = "".join(f"<th>{one}</th>" for one in ("Member", *_COLUMNS, "Latest round"))
    yield f"</small></p><table><thead><tr>{head}</tr></thead><tbody>"
    yield from map(_row, now.members[:MOST_ROWS])
    yield "</tbody></table>"
    yield f'<footer>All figures are in <a href="{snapshot.FILE}">{snapshot.FILE}</a>.'
    yield f'The <a href="{LEDGER}">signed ledger</a> has {now.ledger_lines:,} lines, and its last'
    yield "hash is"
    yield f"<code>{_text(now.ledger_hash)}</code>.</footer>"


def render(now: Snapshot) -> str:
    return "\n".join([*_parts(now), "</html>\n"])
