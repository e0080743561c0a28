"""Train one model with several copies of an ordinary PyTorch loop.

Start it with: asgrad launch --workers 4 --samples 50000 examples/own_loop.py
"""

import torch
from sklearn.datasets import load_digits
from torch.nn.functional import cross_entropy

import asgrad as ag

images, labels = map(torch.tensor, load_digits(return_X_y=True))
images = images.float() / 16
training = torch.utils.data.TensorDataset(images[:1500], labels[:1500])
loader = torch.utils.data.DataLoader(training, batch_size=32, shuffle=True)

model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)

with ag.join(model, optimizer) as worker:
    while not worker.done:  # repeat the loader until the run's budget is spent
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
            worker.log(loss=loss)
            if worker.done:
                break

# Every copy now holds the final model.
accuracy = (model(images[1500:]).argmax(1) == labels[1500:]).float().mean()
print(f"test accuracy: {accuracy:.3f}")
