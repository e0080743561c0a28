"""Compare FedAvg and FedBuff by the next-character accuracy of an LSTM on Python's help texts.

The stepsizes are given, so neither method gets server momentum. `tune_momentum=True` adds it, and
can change the ranking.
"""

from pydoc_data.topics import topics

import torch
from torch import nn

import asgrad as ag
from asgrad.problems.torch import TorchProblem


class CharLSTM(nn.Module):
    """Predicts the next ASCII character at every position."""

    def __init__(self):
        super().__init__()
        self.lstm = nn.Sequential(nn.Embedding(128, 16), nn.LSTM(16, 48, batch_first=True))
        self.head = nn.Linear(48, 128)

    def forward(self, characters):
        """Return scores of shape (batch, classes, positions)."""
        return self.head(self.lstm(characters)[0]).transpose(1, 2)


# Some topics repeat paragraphs of others, which would leak into the test set.
paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))
text = " ".join(" ".join(paragraphs).split()).encode("ascii", "ignore")
lines = torch.tensor(list(text)).unfold(0, 25, 25)
is_test = torch.arange(len(lines)) % 10 == 0
data, test = ((part[:, :-1], part[:, 1:]) for part in (lines[~is_test], lines[is_test]))
owners = torch.arange(len(data[0])) * 20 // len(data[0])  # 20 clients, each with one passage

problem = TorchProblem(
    CharLSTM, nn.CrossEntropyLoss(), data, test=test, split=owners, batch=8, evaluation_rows=400
)
table = ag.compare(
    problem,
    "exponential:scale=sqrt",
    ["fedavg", "fedbuff:size=3"],
    clients=ag.Clients(concurrency=5, steps=4, stepsize=4.0),
    metric="accuracy",
    stepsizes=[1.0],  # for speed; omit this and the clients' stepsize to tune both
    jobs=100,
    evaluations=5,
    seeds=6,
)
print(table.to_markdown(spread="std"))
