"""Every table has one name for the clients' learning rate."""

import re

import pytest

import asgrad as ag
from asgrad.experiments.comparison.views.stepsize_heatmap import grid_section


class ServerClip(ag.Aggregator):
    def direction(self, server, total):
        return total.clip(-0.001, 0.001)


@pytest.mark.slow
@pytest.mark.parametrize("clients", [None, "steps=2"])
def test_rows_agree_on_the_name(clients):
    problem = ag.problems.Logistic("breast-cancer", n_workers=2, batch=4)
    recipes = ["fedavg", ("fedavg", ServerClip()), "scaffold"]
    run = ag.compare(problem, "sqrt", recipes, clients=clients, metric="loss", jobs=8, seeds=1)
    tables = [str(run), run.to_markdown(), run.to_latex()]
    assert str(run.setup()).count("local_stepsize=") == 3
    for text in (*tables, str(run.setup())):
        assert "ServerClip.stepsize" not in text
        assert "ServerClip.n" not in text
    assert all(re.search(r"server rate\W+client rate", text.lower()) for text in tables)
    rates = [float(row.split("|")[3].strip(" \\*")) for row in tables[1].splitlines()[2:5]]
    tuned = [run.tuning.find("", line.method).parameter for line in run.lines]
    expected = [float(re.search("stepsize=([^,]+)", text)[1]) for text in tuned]
    assert rates == pytest.approx(expected, rel=0.005)
    ticks = grid_section(run).charts[0].views[""].figure["layout"]["yaxis"]["ticktext"]
    assert all("<br>local_stepsize=" in tick for tick in ticks)
    assert run.tuning.find("", "fedavg+ServerClip").parameter.startswith("ServerClip.stepsize=")
