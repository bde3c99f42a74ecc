"""The reference: a federation as a plain PyTorch loop, which imports neither the package nor Lightning.

It takes from the fit's record what is random: the cohorts, the order of samples and the generator's state in each step.
It checks the first two against the manual. It also takes the places of validations and of an early stop, which
``schedule.py`` checks.
"""

import math
from collections import defaultdict

from tests.generated import problem
from tests.generated.algorithms import ALGORITHMS
from tests.generated.hooks import HOOKS
from tests.generated.idioms import IDIOMS
from tests.generated.learner import Learner, assign
from tests.generated.methods import MANUAL, METHODS
from tests.generated.parameter_groups import PARAMETER_GROUPS
from tests.generated.practices import PRACTICES
from tests.generated.problem import BATCH, PER_STEP
from tests.generated.recipes import RECIPES
from tests.generated.verdicts import Skipped, Wrong


def unsupported(p):
    """Why the reference does not cover a program; None if it does."""
    if p["strategy"] not in ALGORITHMS:
        return "another algorithm"
    if {"weight_rule", "cohort_rule", "gradient_callback", "argument"} & {*p}:
        return "another rule for weights, cohorts or gradients, or another argument of the method"
    if {"privacy", "sample_privacy", "noisy_update"} & {*p}:
        return "secret samples, or noise"
    of_callbacks = "swa", "pruning", "projects", "constraint", "mixes", "finetuning", "updates_teacher"
    of_module = *IDIOMS, *HOOKS, *METHODS, *MANUAL, *PRACTICES, *RECIPES, *PARAMETER_GROUPS, "state_at_start"
    if {*of_module, *of_callbacks, "frequency", "param_groups", "augment", "stream", "sampler"} & {*p}:
        return "an idiom of the module, the loaders or the callbacks"
    if "curriculum" in p:
        return "training data that changes"
    if p.get("layer") in ("spectral_norm", "cumulative_norm"):
        return "power iteration, or statistics that depend on each client's count"
    if "attack" in p or "message_dtype" in p or ("robust" in p and p["strategy"] != "fedavg"):
        return "an attack, rounded messages or robust gossip"
    if "overfit_batches" in p and p.get("data") == "loaders":
        return "iterated loaders, which overfit_batches does not restart, as a warning says"
    if p.get("compressor", "topk") != "topk":
        return "another compressor than Top-K"
    if p["strategy"] == "econtrol" and p.get("precision") == "bf16-mixed":
        return "ties in Top-K"
    if p["strategy"] == "econtrol" and p.get("encoder") == "unfrozen_later":
        return "Top-K of a changing number of parameters"
    return None


class Plan:
    """The rounds of an epoch, and each client's minibatches in a round."""

    def __init__(self, p):
        self.accumulate = p.get("accumulate_grad_batches", 1)
        self.per_pass = [(len(shard) + (BATCH - 1) * ("drop_last" not in p)) // BATCH for shard in problem.shards(p)]
        self.local_steps = 1 if p["strategy"] == "econtrol" else p.get("local_steps")
        units = [self.local_steps or p.get("local_epochs", 1)] * len(self.per_pass)
        if p.get("per_client") == "work":
            units[1] = 2
        full = [count * (self.accumulate if self.local_steps else n) for count, n in zip(units, self.per_pass)]
        longest = max(units) * (self.accumulate if self.local_steps else max(self.per_pass))
        rounds = p.get("rounds_per_epoch", "pass" if p["strategy"] == "econtrol" else 1)
        is_counted = rounds == "pass" and p.get("data") == "loaders"  # a reloaded loader then starts a new pass
        self.restart_every = p.get("reload_dataloaders_every_n_epochs", math.inf) if is_counted else math.inf
        if rounds == "pass":
            rounds = math.ceil(max(self.per_pass) / longest)
        limit = p.get("overfit_batches", p.get("limit_train_batches", 1.0))
        limit = limit if isinstance(limit, int) else int(limit * rounds * longest)
        self.rounds = max(1, min(rounds, limit // longest))
        self.work = [min(work, limit) for work in full]
        if p.get("per_client") == "work" and limit < longest:
            raise Skipped("a limit shortens each of the clients' local epochs or steps, in an undocumented way")
        self.stride = self.work if self.local_steps else full  # a pass that was cut short starts anew
        if "overfit_batches" in p and self.local_steps:
            self.per_pass = [min(n, limit) for n in self.per_pass]

    def length(self, cohort):
        """The Trainer steps of a round. If an epoch has several rounds, each is a whole number of windows."""
        longest = max(self.work[client] for client in cohort)
        return longest if self.rounds == 1 else math.ceil(longest / self.accumulate) * self.accumulate


class Minibatches:
    """The recorded minibatches, each checked against the documented order."""

    def __init__(self, p, run, plan):
        self.p, self.plan, self.unused = p, plan, dict(run.steps)
        self.shards, (self.x, self.y) = problem.shards(p), problem.training_samples(p)
        self.number_of = {tuple(row): number for number, row in enumerate(self.x.tolist())}
        self.owners, self.seen = {}, defaultdict(set)
        self.turns, self.skipped, self.loads = ([0] * len(self.shards) for _ in range(3))

    def cohort(self, epoch, at):
        p, n = self.p, len(self.shards)
        cohort = [client for client in range(n) if (epoch, at, str(client)) in self.unused]
        size = n - 1 if "participation" in p else p.get("cohort_size", round(p.get("cohort_fraction", 1) * n))
        if len(cohort) != size:
            raise Wrong("another cohort than documented", f"{cohort} at {epoch, at}")
        return cohort

    def take(self, epoch, at, client, index):
        p, key = self.p, (epoch, at, str(client))
        if key not in self.unused:
            raise Wrong("a minibatch is missing", f"at {key}")
        step = self.unused.pop(key)
        numbers = [self.number_of[tuple(row)] for row in step.x.to(self.x.dtype).tolist()]
        taken, per_pass = self.turns[client] * self.plan.stride[client] + index, self.plan.per_pass[client]
        if self.loads[client] != (load := epoch // self.plan.restart_every):
            self.loads[client] = load
            self.skipped[client] += -(taken + self.skipped[client]) % per_pass
        lap, position = divmod(taken + self.skipped[client], per_pass)
        in_order = self.shards[client][position * BATCH : (position + 1) * BATCH]
        is_right = len(numbers) == len(in_order) and self.seen[client, lap].isdisjoint(numbers)
        if p.get("data") == "unpartitioned":
            is_right &= all(self.owners.setdefault(number, client) == client for number in numbers)
        elif "shuffle" in p and "overfit_batches" not in p:
            is_right &= {*numbers} <= {*self.shards[client]}
        else:
            is_right &= numbers == in_order
        if not is_right:
            raise Wrong("another minibatch than documented", f"{numbers} at {key}, where unshuffled is {in_order}")
        self.seen[client, lap].update(numbers)
        x, y = self.x[numbers], self.y[numbers]
        if "random_hook" in p:
            y[0] = step.y[0]
        return x.to(problem.dtype_of(p)) if x.is_floating_point() else x, y, step.generator_state


class Reference:
    """Repeats a fit. Afterwards ``model`` is its result, and ``scores`` has its validations by place.

    Args:
        p: the program.
        run: the record of its fit.
        stop: the place at which it stopped early, if it did.
        is_delayed: by ``min_steps``, so that the stop was known before that step's validation.
    """

    def __init__(self, p, run, stop, is_delayed):
        self.is_delayed = is_delayed
        self.p, self.run, self.stop, self.plan = p, run, stop, Plan(p)
        self.minibatches = Minibatches(p, run, self.plan)
        scales = {1: 0.5} if p.get("per_client") == "lr_scale" else {}
        self.clients = [Learner(p, scales.get(client, 1.0)) for client in range(problem.num_clients(p))]
        self.algorithm, self.model = ALGORITHMS[p["strategy"]](p, self.clients), Learner(p)
        self.is_sampled = bool({"cohort_size", "cohort_fraction", "participation"} & {*p})
        scheduled = self.model.optimizers  # they only hold the hyperparameters of all clients
        self.schedulers = [problem.scheduler(p, each, self.total_steps) for each in scheduled if "scheduler" in p]
        self.groups = [optimizer.param_groups[0] for optimizer in scheduled]
        self.average, self.num_averaged, self.pending_updates = self.algorithm.consensus(), 0, 0
        self.global_step, self.scores = 0, {}
        self.validated = {each.place: each.metrics for each in run.validations}

    def total_steps(self):
        p, plan = self.p, self.plan
        is_upper_bound = "participation" in p and p["strategy"] == "fedavg"  # as documented for cohorts chosen by loss
        if not self.is_sampled or is_upper_bound or len({*plan.work}) == 1:
            steps = problem.max_epochs(p) * plan.rounds * math.ceil(max(plan.work) / plan.accumulate)
            return min(steps, p.get("max_steps", steps))
        if "max_steps" in p or self.stop:
            raise Skipped("the schedule's length counts cohorts that never trained")
        return sum(math.ceil(length / plan.accumulate) for length in self.run.lengths.values())

    def train(self):
        for epoch in range(problem.max_epochs(self.p)):
            if epoch == 1 and self.p.get("encoder") == "unfrozen_later":
                for client in self.clients:
                    client.net.encoder.requires_grad_(True)
            if not self.train_epoch(epoch):
                break
        if self.minibatches.unused:
            raise Wrong("further minibatches", f"at {sorted(self.minibatches.unused, key=str)[:3]}")
        self.show()
        return self

    def train_epoch(self, epoch):
        """Returns whether the fit goes on."""
        at = 0
        for _ in range(self.plan.rounds):
            cohort = self.minibatches.cohort(epoch, at)
            if not self.train_round(cohort, epoch, at):
                return False
            at += self.plan.length(cohort)
        for scheduler in self.schedulers:
            if self.p["scheduler"] == "epochs":
                scheduler.step()
            elif self.p["scheduler"] == "plateau" and self.scores:
                scheduler.step(self.scores[max(self.scores)]["val_loss"])
        return True

    def train_round(self, cohort, epoch, first):
        p, plan, length = self.p, self.plan, self.plan.length(cohort)
        keeps = plan.local_steps == 1 and not (self.is_sampled and p["strategy"] == "fedavg")
        for client in (self.clients[number] for number in cohort):
            if p.get("optimizer_state", "keep" if keeps else "reset") == "reset":
                client.reset()
            self.algorithm.download(client)
            client.start_round()
        stepped = 0
        for index in range(length):
            place, ends_round = (epoch, first + index), index + 1 == length
            ends_window = (index + 1) % plan.accumulate == 0 or ends_round
            for number in (number for number in cohort if index < plan.work[number]):
                self.clients[number].window.append(self.minibatches.take(*place, number, index))
                if ends_window or index + 1 == plan.work[number]:
                    self.clients[number].train_on_window(None if p["strategy"] == "econtrol" else self.groups)
                    stepped += 1
            if ends_window:
                self.global_step += len(self.groups)
                self.pending_updates += p.get("averaging") != "ema_every_2" or self.global_step % 2 == 1
            is_at_limit = self.global_step >= p.get("max_steps", math.inf)
            is_at_limit |= place == self.stop and self.is_delayed
            if ends_round or is_at_limit:
                self.end_round(cohort)
            if ends_window:
                self.step_schedulers(stepped if "schedule_by" in p else 1)
                stepped = 0
            if place in self.validated:
                self.validate(place)
            if place == self.stop and not (ends_round or is_at_limit):
                self.abandon_windows()
                self.end_round(cohort if p["strategy"] != "econtrol" else [])
            if place == self.stop or is_at_limit:
                return False
        return True

    def abandon_windows(self):
        """Minibatches of an unfinished accumulation window have only changed BatchNorm's statistics."""
        for client in self.clients:
            for minibatch in client.window:
                client.loss(*minibatch)

    def step_schedulers(self, count):
        for scheduler in self.schedulers * count if self.p.get("scheduler") in PER_STEP else ():
            scheduler.step()

    def end_round(self, cohort):
        if cohort:
            self.algorithm.communicate([self.clients[number] for number in cohort], self.groups)
        for number in cohort:
            self.minibatches.turns[number] += 1
        for _ in range(self.pending_updates if "averaging" in self.p else 0):
            self.num_averaged += 1
            share = 1 / self.num_averaged if self.p["averaging"] == "mean" or self.num_averaged == 1 else 0.2
            consensus = self.algorithm.consensus()
            self.average = {part: vector.lerp(consensus[part], share) for part, vector in self.average.items()}
        self.pending_updates = 0

    def show(self):
        for part, vector in (self.average if "averaging" in self.p else self.algorithm.consensus()).items():
            assign(getattr(self.model, part), vector)

    def validate(self, place):
        self.show()
        is_of_clients = self.run.evaluate in ("clients", "personal")  # which the reference does not repeat
        # Its BatchNorm statistics lag behind within an accumulation window, which a server does not show.
        lags = problem.has_statistics(self.p) and any(each.window for each in self.clients)
        lags &= self.p["strategy"] != "fedavg" or "float_buffers" in self.p
        self.scores[place] = self.validated[place] if is_of_clients or lags else self.model.scores()
