"""The comparisons that count as an event of a trainer that ran 5 of its 10 epochs."""

import pytest

from asgrad.serving.trainers.missed_events import Counter, find_missed_events

pytestmark = pytest.mark.slow

CASES = {
    "if trainer.current_epoch == 7: pass": 7,
    "if trainer.current_epoch == 4: pass": None,
    "if trainer.current_epoch == self.start: pass": 8,
    "if trainer.current_epoch == self.epoch: pass": 5,
    "if epoch == self.epoch: pass": 5,
    "if epoch in (2, 6): pass": 6,
    "if 6 <= epoch < 20: pass": 6,
    "if (epoch + 1) % 6 == 0: pass": 6,
    "if (epoch + 1) % 5 == 0: pass": None,
    "if epoch == trainer.max_epochs - 1: pass": 9,
    "if (epoch\n        >= self.start): pass": 8,
    "for start in reversed(self.starts):\n        if epoch >= start: break": 7,
    "for size in self.starts:\n        if epoch == 0 and index < size: break": None,
    "if epoch == 0 and index < 8: pass": None,
    "if index % 8 == 0: print(epoch)": None,
    "self.size = 8 if epoch > 1 else 6": None,
    "if self.epoch > 1: pass": None,
}


@pytest.mark.parametrize("statement", CASES)
def test_only_a_comparison_of_the_counter_is_an_event(statement):
    members = {}
    exec(f"def hook(self, trainer, epoch, index):\n    {statement}", members)
    owner = type("Callback", (), {"hook": members["hook"]})()
    vars(owner).update(start=8, starts=[0, 7], epoch=5)
    found = find_missed_events([owner], [Counter("epoch", 5, 10)])
    expected = [f"Callback waits for epoch {CASES[statement]}"] if CASES[statement] else []
    assert [shortfall.text.partition(",")[0] for shortfall in found] == expected
