"""Which stored comparisons the corrections mark."""

import pytest

from asgrad._base.migrations.comparisons import CORRECTIONS, MIGRATIONS, with_config
from asgrad.experiments.papers.detag import DetagFigure, DetagSlack
from asgrad.experiments.papers.mixml import MixML
from asgrad.methods.recipes.parser import parse_recipes
from asgrad.times import parse_times

LINKS = "fixed+links:bandwidth=100.0"
CANCELS = "The times favor m-sync, because a canceled job stops at once."


def list_corrections(method="pure", times="linear", warning="", config=None, folder=None, **more):
    run = {
        "schema_version": 14,
        "complete": True,
        "asked": {"methods": ["sync", method], "protocol": "raced-3"},
        "identity": {"problems": {"": {"corrected sampling": "True"}}, "times": times, **more},
        "panels": [{"warnings": [warning]}],
    }
    if config:
        run = with_config(folder, run, {folder.parents[2] / "config.toml": config}.__getitem__)
    return MIGRATIONS[14][1](run)["asked"].get(CORRECTIONS, [])


@pytest.mark.parametrize(
    ("words", "affected", "change"),
    [
        ("feedback", {"method": "pure+sign"}, {"method": "pure+sign:feedback=true"}),
        ("neighbors", {"method": "d-psgd", "times": LINKS}, {"method": "ad-psgd"}),
        ("neighbors", {"method": "d2", "times": LINKS}, {"times": "fixed+links:latency=1"}),
        (
            "compressors",
            {"method": "pure+qsgd", "times": f"{LINKS},size=8"},
            {"method": "pure+adam"},
        ),
        ("no time", {"times": "fixed+links:size=8"}, {"times": f"{LINKS},size=8"}),
        ("decay", {"method": "pure+cosine"}, {"method": "pure+cosine:length=60"}),
        ("server steps", {"clients": "stepsize_decay=0.9"}, {"method": "fedavg"}),
        ("+server", {"times": "from-run:run=a", "warning": CANCELS}, {"warning": ""}),
        ("authors", {"method": "fadas:size=2"}, {"method": "fadas:rule=authors,decay=0.99"}),
        ("defacto", {"method": "defacto", "times": LINKS}, {"times": "fixed+links:latency=1"}),
        ("table", {"method": "m-sync", "times": "from-table:path=a"}, {"method": "pure"}),
        ("table", {"method": "m-sync", "times": "from-table"}, {"times": "from-table+server"}),
        ("warm-up", {"method": "pure+warm-up"}, {"method": "pure+warm-up:length=20"}),
    ],
)
def test_correction_marks_only_affected_runs(words, affected, change):
    (subject,) = list_corrections(**affected)
    assert words in subject
    assert not list_corrections(**affected | change)


def convert(**entries):
    asked = {"methods": ["pure"], "protocol": "raced-3"}
    identity = {"problems": {}, "times": "linear"} | entries.pop("identity", {})
    run = {"schema_version": 15, "complete": True, "panels": [], "asked": asked, **entries}
    return " ".join(MIGRATIONS[15][1](run | {"identity": identity})["asked"].get(CORRECTIONS, []))


def test_replaced_value_marks_a_run():
    own = {"method": "Own:power=-1", "recipe": "Own:power=1", "parameter": "power=1"}
    assert "tuning replaced" in convert(tuning={"settings": [own]})
    labels = {"method": "choco+top-k:share=0.1", "recipe": "choco:share=0.5+top-k:share=0.1"}
    assert not convert(tuning={"settings": [labels | {"parameter": "share=0.5"}]})


def test_default_steps_of_an_aggregator_mark_a_run_without_clients():
    part = {"name": "Own", "settings": {"n": {"source": "default"}, "pseudo_gradient": {}}}
    pure, fedavg = (
        {"subjects": [{"label": f"{method}+Own", "components": [part]}]}
        for method in ("pure", "fedavg")
    )
    assert "local steps" in convert(setup=pure)
    assert not convert(setup=fedavg)
    assert not convert(setup=pure, identity={"clients": ""})


@pytest.mark.parametrize(
    ("key", "value", "vary", "unaffected"),
    [
        ("equal", True, {"split": ["label", "dirichlet"]}, {"split": ["shared", "dirichlet"]}),
        ("evaluation_rows", 50, {"problem": ["softmax", "mlp"]}, {"problem": ["cnn", "mlp"]}),
    ],
)
def test_correction_reads_the_settings_of_a_sweep(key, value, vary, unaffected, tmp_path):
    folder = tmp_path / "points/a=1/comparison"
    (subject,) = list_corrections(config={key: value, "vary": vary}, folder=folder)
    assert subject.startswith(key)
    assert not list_corrections(config={key: value, "vary": unaffected}, folder=folder)
    assert not list_corrections(config={"vary": vary}, folder=folder)


@pytest.mark.parametrize("experiment", [DetagFigure, DetagSlack, MixML])
def test_stored_paper_experiment_gets_the_links_of_today(experiment):
    question = experiment().question("digits")
    labels = [r.label for text in question["methods"] for r in parse_recipes("test", text)]
    run = {
        "complete": False,
        "asked": {"methods": labels, "protocol": "grid"},
        "identity": {
            "problems": {"": {"corrected sampling": "True"}},
            "times": "fixed+links:latency=0.05,bandwidth=20000.0,server_bandwidth=20000.0",
        },
    }
    new = MIGRATIONS[14][1](run)
    assert new["identity"]["times"] == parse_times("test", question["times"]).label
    assert (CORRECTIONS in new["asked"]) == (experiment is MixML)  # its graphs differ in degree


@pytest.mark.parametrize(
    ("recipe", "parameter", "n_runs", "is_marked"),
    [  # the settings as 0.18.0 stores them
        ("pure+local-steps:stepsize=0.8+delayed-nesterov", "local-steps.stepsize=0.8", 4, True),
        ("pure+delayed-nesterov", "", 4, False),
        ("pure+local-steps:stepsize=0.8+nesterov", "local-steps.stepsize=0.8", 4, False),
        ("pure+local-steps:stepsize=0.8+nesterov", "local-steps.stepsize=0.8", 8, True),
        ("pure+momentum:momentum=0.7", "momentum=0.7", 10, True),
        ("pure+momentum:momentum=0.7", "momentum=0.7", None, False),
    ],
)
def test_only_searches_with_changed_rules_are_marked(recipe, parameter, n_runs, is_marked):
    run = {
        "schema_version": 16,
        "complete": True,
        "asked": {"methods": ["pure"], "protocol": "raced-3"},
        "identity": {"problems": {"": {}}, "times": "linear"},
        "tuning": {"settings": [{"recipe": recipe, "parameter": parameter, "n_runs": n_runs}]},
        "panels": [],
    }
    corrections = MIGRATIONS[16][1](run)["asked"].get(CORRECTIONS, [])
    assert ["tuning_runs" in subject for subject in corrections] == [True] * is_marked


@pytest.mark.parametrize(
    ("words", "method", "clients", "unaffected"),
    [
        ("download", "pure+download", "", "diloco+download"),
        ("download", "fedavg+download", "concurrency=2", "fedavg"),
        ("early steps", "decoupled", "schedule=cosine", "streaming-diloco"),
        ("fragment", "streaming-diloco+int8", "", "diloco+int8"),
    ],
)
def test_learner_correction_marks_only_affected_runs(words, method, clients, unaffected):
    def list_subjects(label):
        identity = {"problems": {}, "times": LINKS, "clients": clients}
        run = {"asked": {"methods": [label]}, "identity": identity, "panels": [{}]}
        return MIGRATIONS[17][1](run)["asked"].get(CORRECTIONS, [])

    (subject,) = list_subjects(method)
    assert words in subject
    assert not list_subjects(unaffected)
