"""The choices of a game. All follow from its seed."""

import itertools
import random


class Player:
    """A subclass has `held` to choose from, and the `weights` of the keys that its `step` takes."""

    persistence = 0.5
    """How often it stays with the last instance, as a trick would."""

    def __init__(self, seed):
        self.dice, self.log = random.Random(seed), []
        self._names, self._last_id = itertools.count(1), ""

    def chance(self, share):
        return self.dice.random() < share

    def pick(self, among):
        return self.dice.choice(among)

    def instance(self, condition=lambda _: True):
        fitting = [entry for entry in self.held.entries if condition(entry)]
        same = [entry for entry in fitting if entry.instance_id == self._last_id]
        entry = self.pick(same if same and self.chance(self.persistence) else fitting)
        self._last_id = entry.instance_id
        return entry

    def new_name(self):
        return f"n{next(self._names)}"

    async def play(self, steps):
        for _ in range(steps):
            [key] = self.dice.choices(list(self.weights), list(self.weights.values()))
            await self.step(key)
