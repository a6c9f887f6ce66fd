"""Two greedy customers, their provider, its shop and its failing hosts act in any order.

There are few VMs, and most steps are about the same one as the step before, so that features meet often.
"""

import contextlib
import re

from tests.instances.greedy import parties
from tests.instances.greedy.fleet import Fleet
from tests.instances.greedy.holdings import Holdings
from tests.instances.greedy.invariants import Invariants
from tests.instances.greedy.offer import FLEET_PLANS, put_fleet_on_sale
from tests.instances.greedy.player import Player

# After one step, an offline host is fenced.
_STEP_MS = 60_000


class FleetGame(Player):
    persistence = 0.8

    def __init__(self, shop, seed):
        super().__init__(seed)
        self.shop, self.fleet = shop, Fleet(shop)
        self._is_settled = False
        self.invariants = Invariants(self.fleet, self.log)
        self.imposed = self.invariants.imposed
        self.weights = {step: weight * self.pick([1, 1, 3]) for step, weight in parties.STEPS.items()}

    async def open(self):
        await put_fleet_on_sale(self.shop, encrypts=self.chance(0.6))
        await self.fleet.open()
        await self.settle()
        for plan in ("pooled-optional", "local-optional"):
            await parties.order(self, plan)
        await parties.night(self)

    def plan(self):
        """Return a plan to which the last instance can change."""
        is_pooled = any(entry.pool.name for entry in self.held.entries if entry.instance_id == self._last_id)
        return self.pick([name for name, terms in FLEET_PLANS.items() if ("pool" in terms) == is_pooled])

    def host_of(self, entry):
        return next(one.node_id for one in self.held.rows if one.instance_id == entry.instance_id)

    @contextlib.contextmanager
    def seen_by(self, customer):
        """Choose among a customer's own things. Sometimes it has learnt the names of the other's."""
        everything = self.held
        self.held = everything if self.chance(0.1) else everything.of(customer)
        try:
            yield
        finally:
            self.held = everything

    async def step(self, step):
        """After every fourth step, the next one is quicker than the hosts, or finds them halfway."""
        with contextlib.suppress(IndexError):
            if sum(not entry.left_over for entry in self.held.entries) < 2:
                await parties.order(self)
            await step(self)
        if self._is_settled:
            return
        await self.fleet.pass_time(_STEP_MS)
        if self.chance(0.75):
            await self.settle()
            return
        for _ in range(self.pick([0, 0, 1, 2])):
            await self.fleet.work()
            await self.look("hosts")

    async def ask(self, who, method, path, body=None):
        """Return the answer, or None after a refusal."""
        answer = await self.shop.send(method, path, body, who=who)
        names = {one.instance_id: one.entry.name for one in self.held.rows}
        line = f"{who}: {method} {path} {body or ''} {answer.status_code}"
        line += "" if answer.is_success else f" {answer.json()['detail']}"
        self.log.append(re.sub(r"[0-9a-f-]{36}", lambda found: names.get(found[0], "ID"), line))
        self.invariants.check_answer(who, f"{path} {body}", answer)
        if not answer.is_success:
            return None
        if method != "GET":
            await self.look(who)
        return answer

    async def look(self, actor):
        self.held, self._is_settled = await Holdings.read(self.shop), False
        self.invariants.check_change(actor, self.held)

    async def settle(self):
        if self._is_settled:
            return
        self.log.append("  the hosts catch up")
        await self.fleet.settle()
        await self.look("hosts")
        await self.invariants.check_at_rest()
        self._is_settled = True
