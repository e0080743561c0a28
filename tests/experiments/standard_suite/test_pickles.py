"""Results of the suite that an earlier release pickled."""

import pickle

import asgrad as ag


def test_result_pickled_by_0_14_has_the_newer_fields():
    result = ag.suite(version=1)
    del vars(result)["settings"], vars(result)["remarks"]
    loaded = pickle.loads(pickle.dumps(result))
    assert (loaded.settings, loaded.remarks) == ({}, {})
    assert loaded.scores() == result.scores()
