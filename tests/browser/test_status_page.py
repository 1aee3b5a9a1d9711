"""Lays the status page out in Chromium. `make suite NAME=browser-tests` runs it."""

import contextlib
import html
import json
import re
import subprocess

import pytest
from open_jobs import observation, score

from papilio._miners.rules.seats import OUTPACED
from papilio._miners.status.publisher import Publisher

NAMES = [
    "<script>document.title = 'x'</script>",
    '"><img src=x onerror=alert(1)>',
    "</td></table>&amp;<!--",
    "W" * 64,
    "مرحبا 名前 🦋",
]
# A frame can be narrower than the smallest window.
PROBE = """<meta charset=utf-8><iframe src=index.html width=WIDTH height=700 onload="
  const page = this.contentDocument, all = query => [...page.querySelectorAll(query)];
  const root = page.documentElement;
  document.querySelector('pre').textContent = JSON.stringify({
    title: page.title,
    width: this.contentWindow.innerWidth,
    overflow: root.scrollWidth - root.clientWidth,
    clipped: all('td').filter(one => one.scrollWidth > one.clientWidth + 1).length,
    injected: all('script, img').length,
    names: all('td bdi').map(one => one.textContent),
    first: all('tbody tr:first-child td').map(one => one.innerText),
    lines: all('path.first').map(one => one.getBoundingClientRect().height),
    font: Math.min(...all('span, small').map(one => parseFloat(getComputedStyle(one).fontSize))),
  })"></iframe><pre></pre>"""


def measure(folder, width):
    (folder / "probe.html").write_text(PROBE.replace("WIDTH", str(width)))
    flags = ["--headless", "--no-sandbox", "--allow-file-access-from-files", "--dump-dom"]
    flags += ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND"]
    command = ["chromium", *flags, f"--user-data-dir={folder}/profile", f"{folder}/probe.html"]
    done = subprocess.run(command, capture_output=True, encoding="utf-8", timeout=120, check=True)
    return json.loads(html.unescape(re.findall("<pre>(.*)</pre>", done.stdout)[0]))


@pytest.mark.parametrize("width", [320, 768, 920, 1280])
def test_a_thousand_members_fit_and_their_names_stay_text(tmp_path, width):
    names = NAMES + [f"volunteer {number}" for number in range(1000 - len(NAMES))]
    scores = [score(serial, name) for serial, name in enumerate(names, 1)]
    publisher = Publisher(tmp_path, bytes(32), NAMES[1], print, "papilio1" + "a" * 120, 1000)
    with contextlib.closing(publisher):
        for number in range(1, 11):
            publisher.losses.append(5 / number)
            publisher.publish(
                observation(number, scores, range(2, 100 * number + 1), {1: OUTPACED})
            )
    seen = measure(tmp_path, width)
    assert seen["title"].startswith("Papilio job") and seen["names"] == names
    assert (seen["width"], seen["overflow"], seen["clipped"], seen["injected"]) == (width, 0, 0, 0)
    cells = [" ".join(cell.split()) for cell in seen["first"][1:-1]]
    assert cells == ["0.10%", "123,000 of 123,456", "0", "456", "6 of 7", "20.0 Mbit/s", "42 ms"]
    assert OUTPACED in seen["first"][-1] and seen["font"] >= 12
    assert len(seen["lines"]) == 2 and min(seen["lines"]) > 100
    assert (tmp_path / "index.html").stat().st_size < 500_000
