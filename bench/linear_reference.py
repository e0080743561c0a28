"""Print the accuracy of a linear model on the images of `asgrad paper elastic-resnet-memory`."""

from sklearn.linear_model import LogisticRegression

from asgrad.experiments.papers.harness.image_perceptron import load_images
from asgrad.papers import ElasticResNetMemory

if __name__ == "__main__":
    training, test = load_images("fashion-mnist", ElasticResNetMemory().rows)
    model = LogisticRegression(max_iter=1000).fit(training.features.toarray(), training.targets)
    print(f"test accuracy: {model.score(test.features.toarray(), test.targets):.2%}")
