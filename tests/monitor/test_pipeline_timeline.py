"""`paceline show` reports a pipeline's bubble."""

import pytest
from matplotlib.colors import to_rgba
from matplotlib.image import imread

from paceline import cli
from paceline.monitor.report.plots import SHADES
from paceline.split.loop.timeline import RankSpans, align
from paceline.split.pipeline import Span
from paceline.store.events.event_log import EventLog
from paceline.store.events.summary import load_summary, write_metrics


def test_show_draws_the_bubble_of_an_ideal_gpipe_step(tmp_path, capsys):
    stages, micro_batches, spans = 3, 4, []
    for rank in range(stages):
        for index in range(micro_batches):
            forward_s, backward_s = rank + index, 6 + 2 * (2 - rank + index)
            spans.append([rank, rank, index, "forward", forward_s, forward_s + 1])
            spans.append([rank, rank, index, "backward", backward_s, backward_s + 2])
    (tmp_path / "events").mkdir()
    log = EventLog(tmp_path / "events" / "worker-0.jsonl")
    log.write("pipeline", step=0, spans=spans[:1])
    log.write("pipeline", step=8, spans=spans)
    log.close()
    write_metrics(tmp_path)

    (timeline,) = load_summary(tmp_path).pipelines
    assert timeline.bubble == pytest.approx((stages - 1) / (micro_batches + stages - 1))
    assert timeline.strip(0, 18) == "FFFF......BBBBBBBB"
    assert timeline.strip(2, 18) == "..FFFFBBBBBBBB...."
    assert cli.run(["show", str(tmp_path)]) == 0
    assert "step 8: bubble 33%" in capsys.readouterr().out
    picture = imread(tmp_path / "run.png")
    forward, backward, _ = ((abs(picture - to_rgba(shades[0])) < 1e-3).all(-1).sum() for shades in SHADES.values())
    assert backward / forward == pytest.approx(2, rel=0.1)


def test_only_the_clocks_of_other_hosts_are_shifted():
    reports = [
        RankSpans("a", 110.0, [Span(0, 0, 0, "forward", 100.0, 101.0)]),
        RankSpans("a", 110.5, [Span(1, 1, 0, "forward", 101.0, 102.0)]),
        RankSpans("b", 510.0, [Span(2, 2, 0, "forward", 502.0, 503.0)]),
    ]
    assert [(span.start_s, span.end_s) for span in align(reports)] == [(0, 1), (1, 2), (2, 3)]
