"""A Learner (a user's training code) for tests in which only some nodes misbehave, in the way that `how` names.

`slots` selects these nodes by the number of their part of the data.
"""

from linear import Linear


class Uneven(Linear):
    def __init__(self, context, how, slots=(1,)):
        super().__init__(context)
        self.how = how if context.slot in slots else ""
        if self.how == "unreadable":
            raise ValueError("no photos here")
        if self.how == "opens":
            context.weights("own")

    def num_examples(self):
        return 0 if self.how == "empty" else super().num_examples()

    def train(self, weights, round):
        assert self.how != "empty"
        if self.how == "idle" and round.number == round.total:
            return weights, {}
        weights, metrics = super().train(weights, round)
        if self.how == "grows":
            weights["w"] = weights["w"].repeat(2)
        return weights, metrics | {"grad/norm": float("inf") if self.how == "undefined" else 2.0}

    def evaluate(self, weights):
        examples, metrics = super().evaluate(weights)
        return examples, metrics | {"val/auc": float("nan") if self.how == "undefined" else 0.75}
