"""The promises that are checked on several ranks."""

from contextlib import contextmanager

from tests.generated.comparisons import (
    LATE_SCHEDULER,
    LOST_VALUES,
    USE_NEXT_RATE,
    compare_metrics,
    compare_weights,
    of_reloads,
    of_unequal_steps,
    unless_warned,
    without,
)
from tests.generated.fits import fit
from tests.generated.tolerant_fits import fit_in_new_processes, fit_with_fault_tolerance
from tests.generated.verdicts import Crashed, Refused, Skipped, Wrong

UNEQUAL_STEPS = "Clients take different numbers of optimizer steps"
UNEQUAL_RATES = "Clients take the same step at different learning rates"
OF_SHARDS = "A norm, sum or other reduction", "A write into some rows", "An assignment to .data", "A gradient hook"
OF_SINGLE_MINIBATCHES = "BatchNorm statistics are measured on single"
UNEQUAL_WEIGHTS = "The ranks' weights differ"
OF_SIMULATION = "This training data is iterated as given", "An epoch hook has changed weights in which clients differ"
OF_SIMULATION += ("An epoch hook gives all clients the same",)
UNEQUAL_WRITES = "A hook or a validation step has written different"
GUESSED_STEPS = "training_step takes a varying number"
OF_SITES = "Steps set the learning rate", "Each site computes", UNEQUAL_WRITES, GUESSED_STEPS
UNEQUAL_REPLICAS = "The ranks of a client have different learning rates"
OF_FAULT_TOLERANCE = (
    *(f"With on_peer_loss='drop', {words}" for words in ("every client", "evaluate=", "the module", "ranks differ")),
    "With on_peer_loss='drop', MoDeST calls",
    "With on_peer_loss='drop', an epoch's length",
    "should_stop was set only",
    GUESSED_STEPS,
    "epoch ",  # that has ended within a round
)


@contextmanager
def unless_sharding_explains():
    try:
        yield
    except Refused as refusal:
        raise Skipped("sharding refuses it", *refusal.args) from refusal
    except Crashed as crash:
        if "shard_client" in str(crash) or "A sharded parameter was used" in str(crash):
            raise Skipped("an error explains a limit of sharding that shows only in a step") from crash
        raise


class RankChecks:
    """A part of ``Trial``."""

    def moved(self):
        """A checkpoint of one rank resumes on two, with vectorized clients."""
        saved, p = self.run.saved, self.without_side_effects
        if saved is None or saved.global_step >= self.run.global_step or saved.was_stopping:
            raise Skipped("no checkpoint from which the fit goes on")
        self.skip_if_warned_of_clock()
        try:
            run = self.on_two_ranks(p | {"devices": 2, "clients_per_step": 2}, resume=saved.path)
        except Refused as refusal:
            raise Skipped("two ranks refuse it") from refusal
        except Crashed as crash:
            self.skip_if_plain_resume_fails(crash)
            raise
        if any("so this one step is inexact" in text or "can omit the last" in text for text in run.warnings):
            raise Skipped("the resumed fit has warned that it differs")
        self.skip_if_warned_of_ranks(run)
        with unless_warned(self.run, *of_unequal_steps(self.p)), unless_warned(run, LOST_VALUES, *of_reloads(self.p)):
            compare_weights(run, self.run.weights, 1e-6)

    def resume_on_two_ranks(self, p):
        """The check ``resume`` holds there too."""
        trial = type(self)(without(p, "fails") | {"devices": 2}, ["resume"], self.on_two_ranks)
        trial.fit = self.on_two_ranks
        try:
            whole = trial.run
        except Refused as refusal:
            raise Skipped("two ranks refuse it", *refusal.args) from refusal
        with unless_warned(whole, *of_unequal_steps(p), UNEQUAL_WEIGHTS, UNEQUAL_REPLICAS):
            trial.resume()

    def resumed_ranks(self):
        self.resume_on_two_ranks(self.without_side_effects)

    def resumed_replicas(self):
        self.resume_on_two_ranks(self.without_side_effects | {"ranks_per_client": 2})

    def resumed_shards(self):
        with unless_sharding_explains():
            self.resume_on_two_ranks(self.without_side_effects | {"ranks_per_client": 2, "shard_client": True})

    def resumed_sites(self):
        self.resume_on_two_ranks(self.at_sites | {"sites": True})

    def skip_if_warned_of_ranks(self, run):
        if "stops_itself" in self.p and any("while a site is idle" in text for text in run.warnings):
            raise Skipped("the fit has warned that it stops at the end of the round")
        if {"stops_itself", "skips"} <= {*self.p} and any(text.startswith("Another site") for text in run.warnings):
            raise Skipped("a site that skipped the request has warned that it stops at the end of the round")
        if "skips" in self.p and any(text.startswith(UNEQUAL_STEPS) for text in run.warnings):
            raise Skipped("the fit has warned that global_step depends on the ranks")
        writes_by_data = {"initializes", "rate_by_loss"} & {*self.p} or {"skips", "quantizes"} <= {*self.p}
        if writes_by_data and any(UNEQUAL_WEIGHTS in text for text in run.warnings):
            raise Skipped("the fit has warned that its ranks drift apart")
        if "rate_by_loss" in self.p and any(text.startswith(UNEQUAL_RATES) for text in self.run.warnings):
            raise Skipped("the fit has warned that the method divides by the rate of a rank's last client")

    def ranks(self, **options):
        """Two ranks equal one."""
        if any("metrics can omit the last" in text for text in self.run.warnings):
            raise Skipped("the fit has warned that a limit of batches counts per rank")
        run = self.on_two_ranks(self.without_side_effects | {"devices": 2, **options})
        self.skip_if_warned_of_ranks(run)
        if any("has called a collective" in text for text in run.warnings):
            raise Wrong("warns of a collective")
        if options or {"early_stopping", "stops_itself", "ends_epoch"} & {*self.p}:
            run.logged.pop("train_loss_step", None)  # includes padding, or was not known to be the last and shared
        if options and "unequal" in self.p:  # with batch_size=1, a minibatch that one replica pads has half the weight
            run.logged = without(run.logged, *(n for n in run.logged if n.startswith(("train_bias", "train_gradient"))))
        with unless_warned(self.run, *of_unequal_steps(self.p)), unless_warned(run, OF_SINGLE_MINIBATCHES):
            self.same_as(self.run, run, 1e-6)

    def replicas(self):
        """Two ranks that share each client, with half the batch size, equal one."""
        self.ranks(ranks_per_client=2)

    def sharded(self):
        """Two ranks that each hold half of a client's parameters equal two that hold all."""
        p = self.without_side_effects | {"devices": 2, "ranks_per_client": 2}
        with unless_sharding_explains():
            run = self.on_two_ranks(p | {"shard_client": True})
        whole = self.on_two_ranks(p)
        expected = *OF_SHARDS, *["A step looks up a gathered"] * ("reads_moments" in p)
        expected += (UNEQUAL_REPLICAS,) * ("rate_by_loss" in p)
        with unless_warned(run, *expected), unless_warned(whole, "on_after_backward sees"):
            self.same_as(whole, run, 1e-6)

    @property
    def at_sites(self):
        """The program as two sites can run it."""
        p = without(self.without_side_effects, "own_parameters", "float_buffers", "new_clients", "many_logs", "pruning")
        p |= {"clients": 2, "data": "loaders"}
        if p.get("argument") == ["personal_head", True]:  # no site has the mean of the heads
            p |= {"evaluate": "personal", "client_validation": True}
        return p

    def sites(self):
        """Two sites with their own data equal their simulation."""
        p = self.at_sites
        try:
            simulated, run = fit(p, records=False), self.on_two_ranks(p | {"devices": 2, "sites": True})
        except Refused as refusal:
            raise Skipped("two sites refuse it", *refusal.args) from refusal
        self.skip_if_warned_of_ranks(run)
        if simulated.changed_frozen:
            raise Skipped("steps change frozen weights of the network, which stay at their site")
        with unless_warned(simulated, *of_unequal_steps(p), *OF_SIMULATION), unless_warned(run, *OF_SITES):
            shared = {name: value for name, value in simulated.weights.items() if name.startswith("net.")}
            if shared := without(shared, *run.personal):  # these and a teacher stay at their site
                compare_weights(run, shared, 1e-6)
            if len(run.validations) != len(simulated.validations):
                raise Wrong("the number of validations", f"{len(run.validations)} for {len(simulated.validations)}")
            for own, expected in zip(run.validations, simulated.validations, strict=True):
                # Each site scores its own teacher, and draws for its own minibatches.
                of_site = (name for name in own.metrics if name.startswith(("val_averaged", "val_noise")))
                with unless_warned(run, "Each site evaluates the global model with"):
                    compare_metrics(without(own.metrics, *of_site), expected.metrics, 1e-5, own.place)

    def masked(self):
        """Secure aggregation changes only the rounding of three sites' result."""
        p = without(self.without_side_effects, "cohort_size", "cohort_fraction", "participation", "cohort_rule")
        p |= {"clients": 3, "devices": 3, "data": "loaders", "sites": True}
        try:
            runs, usual = fit_in_new_processes(p | {"secure_aggregation": True}), fit_in_new_processes(p)
        except Refused as refusal:
            raise Skipped("it is refused", *refusal.args) from refusal
        if "rate_by_loss" in p and any(UNEQUAL_WEIGHTS in text for text in runs[0].warnings):
            raise Skipped("the fit has warned that its ranks drift apart")
        for run, expected in zip(runs, usual):
            run.bytes = expected.bytes
            self.same_as(expected, run, 1e-5)

    def tolerant(self):
        """Fault tolerance changes nothing while no rank fails."""
        self.compare_tolerant(self.without_side_effects)

    def tolerant_sites(self):
        """Nor does it at sites."""
        self.compare_tolerant(self.without_side_effects | {"clients": 2, "data": "loaders", "sites": True})

    def compare_tolerant(self, p):
        p = without(p, "clock", "churn", "aggregators")  # simulated time, and rounds that do not wait for all
        if is_modest := p["strategy"] == "modest":  # whose rounds have further Trainer steps, and one length
            p = without(p, "val_check_interval", "argument", *["unequal"] * ("local_steps" not in p))
            p = without(p, *["check_val_every_n_epoch"] * (p.get("check_val_every_n_epoch") is None))
        if p.get("encoder") == "unfrozen_later":  # which is refused only when it happens
            p = without(p, "encoder", "thaws", "thaws_in_hook")
        try:
            run, other = fit_with_fault_tolerance(p)
            usual = self.on_two_ranks(p | {"devices": 2}) if "sites" in p else fit(p, records=False)
        except Refused as refusal:
            raise Skipped("it is refused", *refusal.args) from refusal
        except Crashed as crash:
            if "while the nodes of MoDeSTStrategy" in str(crash):
                raise Skipped("MoDeST refuses a hook's first write, which cannot be known in advance") from crash
            raise
        run.warnings += other.warnings if "sites" in p else []  # each site gets its own
        self.skip_if_warned_of_ranks(run)
        run.bytes, run.logged = usual.bytes, without(run.logged, "train_loss_step", "train_acc")  # the leader's own
        if any("the training metric" in text for text in run.warnings):
            of_objects = "train_raw", "train_mean", "train_MulticlassPrecision", "train_MulticlassRecall", "val_label"
            run.logged = without(run.logged, *of_objects)
            run.validations = [each._replace(metrics=without(each.metrics, *of_objects)) for each in run.validations]
        if is_modest:
            run.logged = {}  # its leader waits for no rank's logs
            for record in (run, usual):
                record.validations = [each._replace(place=each.place[0]) for each in record.validations]
        expected = *OF_FAULT_TOLERANCE, *[LATE_SCHEDULER] * bool(is_modest and USE_NEXT_RATE & {*p})
        with unless_warned(usual, *of_unequal_steps(p), UNEQUAL_WRITES), unless_warned(run, *expected):
            compare_weights(run, usual.weights, 1e-6)
            with unless_warned(run, "With on_peer_loss='drop', a fractional"):
                self.same_as(usual, run, 1e-6)
            if "sites" not in p:
                with unless_warned(other, "With on_peer_loss='drop', rank 1 has trained on"):
                    compare_weights(other, run.weights, 1e-6)
