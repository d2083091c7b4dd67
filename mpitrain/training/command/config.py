"""The options as the command line has them: what is left open is filled in from the model's recipe and the data."""

import math
import os
import re
from dataclasses import dataclass, fields, replace
from difflib import get_close_matches
from pathlib import Path
from typing import Any, ClassVar

from mpitrain.base.messages.spelling import as_flag, as_flags
from mpitrain.collectives.catalogue import own_file
from mpitrain.collectives.graphs import is_graph_file
from mpitrain.data.catalogue import EMBEDDED, READERS, read
from mpitrain.data.editions import EDITION
from mpitrain.data.loading.folders import is_pattern, root_of
from mpitrain.data.loading.request import Purpose
from mpitrain.data.loading.team import Team
from mpitrain.data.samples.protocols import DescribedSamples, Form
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError
from mpitrain.models import MODELS, Model, Recipe
from mpitrain.models.catalogue import PER_POSITION, SUITED, suited_model
from mpitrain.models.recipe import FINE_TUNING
from mpitrain.nn.layer import Layer
from mpitrain.optim import OPTIMISERS, SCALINGS
from mpitrain.parallel.strategies.catalogue import strategy_named, without_graph_file
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.training.command.flags import with_flags
from mpitrain.training.description import rules
from mpitrain.training.description.misplaced import check_placed, put_in_place
from mpitrain.training.description.options import AUTO, RECIPE_OPTIONS, Options, unused_options
from mpitrain.training.description.run import Description, Exchange, Ranks
from mpitrain.training.description.words import check_algorithm, collectives_of, graph_named, placed
from mpitrain.training.store.checkpoint import needs_published


def as_typed(config: "Config", name: str) -> str:
    """Return an option with its value, as on the command line."""
    return as_flag(name, getattr(config, name))


def _check_model(config: "Config") -> None:
    """Raise `UsageError` if the options name no model, or no data for it."""
    if config.is_published and "/" not in config.model:
        from mpitrain.models.published.hub import meant

        near = "".join(f"; did you mean {one}?" for one in get_close_matches(config.model, MODELS, 1))
        others = "a folder, or owner/name on the Hugging Face hub"
        raise UsageError(
            f"--model {config.model}: expected auto, {', '.join(MODELS)}, {others}{meant(config.model) or near}"
        )
    if config.model == "gpt" and (size := config.recipe.gpt_size).width % size.heads:
        raise UsageError(f"--width {size.width}: expected a multiple of the {size.heads} heads; change it, or --heads")
    if config.data == "":
        raise UsageError(f"--model {config.model}: expected --data with it, since this model has no data of its own")


@with_flags()
@dataclass(frozen=True, kw_only=True)
class Config(Options):
    """The options of a training."""

    has_fetched_model: ClassVar[bool] = False

    def described(self) -> Description:
        """Return the description of a run with these options, as far as they tell."""
        return Description(options=Options(**self.values()), exchange=Exchange.of(self.making))

    @as_flags()
    def check(self, ranks: Ranks | None = None) -> None:
        """Raise `UsageError` for the first option that is wrong, or that cannot run on these `ranks`.

        This spares a job that would be refused: the options alone are known before ranks start and data are read.
        """
        rules.check_ranges(self)
        _check_model(self)
        if self.algorithm != "auto":
            check_algorithm(self.algorithm, collectives_of(self.making), ranks)
        rules.check(replace(self.described(), ranks=ranks))
        within = math.prod(size for side, size in self.sides.items() if side != "data")
        replicas = ranks.size // within if ranks and self.mesh != AUTO else None
        graph_named(self.topology, replicas, must_join="average" not in self.strategy)

    @property
    def takes_weights(self) -> bool:
        """Whether a new run starts from the weights of its published model, or completes --init-weights by them."""
        if not self.is_published or self.from_scratch:
            return False
        return self.init_weights is None or needs_published(Path(self.init_weights))

    @property
    def entry(self) -> Model:
        """What the model takes, and its recipe. Until a published model is fetched, those of any."""
        return UNFETCHED if self.is_published else MODELS[self._model]

    def global_batch_on(self, ranks: int, count: float) -> int:
        """Return the samples of a step on so many `ranks`, for data of `count` samples."""
        recipe = self.recipe
        grown = recipe.batch * (self.parts or ranks)
        if self.batch is None:
            grown = min(grown, LARGEST_BATCH)
        return int(min(recipe.global_batch or grown, count))

    def with_rate_for(self, global_batch: int) -> "Config":
        """Return the options with the learning rate as a step takes it. That of a recipe is scaled to the batch."""
        recipe = self.recipe
        scaling = recipe.scaling if self.scale_lr or self.lr is None else "none"
        return replace(self, lr=SCALINGS[scaling](recipe.lr, global_batch, recipe.base_batch), scale_lr=False)

    def with_microbatches_for(self, ranks: int, batch: int, sample: int, at_once: int) -> "Config":
        """Return the options with enough microbatches for at most `at_once` tokens in each, unless others choose them.

        So many `ranks` share a `batch`, and a `sample` has so many tokens.
        """
        if self.parts or self.mesh == AUTO:
            return self
        cuts = self.sides.get("sequence", 1)
        sharing = max(1, ranks // (self.stages * cuts))  # the ranks with samples of their own
        needed = math.ceil(math.ceil(batch / sharing) / max(1, at_once * cuts // sample))
        return replace(self, microbatches=max(self.microbatches or 1, needed))

    def build_network(self, form: Form, schema: Schema | None = None) -> Layer:
        """Build the network for data of this `form`, whose classes the `schema` names, or whose forecast it has."""
        assert not self.is_published, "see published.with_model"
        network, forecast = self.entry.build(form, self.recipe), schema.forecast if schema else None
        if forecast is None or all(channel is None for channel in forecast.newest):
            return network
        from mpitrain.models.forecast import FromPersistence

        return FromPersistence(network, forecast)

    @property
    def of_strategy(self) -> dict[str, Any]:
        """The strategy's defaults for the optimiser; none if an optimiser is named."""
        return dict(self.making.kind.recipe) if self.optimiser is None and self.strategy != "sync" else {}

    @property
    def recipe(self) -> Recipe:
        """That of the model, with what is given here in its place."""
        recipe = self.entry.recipe
        given = {name: getattr(self, name) for name in RECIPE_OPTIONS if getattr(self, name) is not None}
        if self.of_strategy.get("optimiser") != recipe.optimiser:  # else the model's values suit it better
            given = self.of_strategy | given
        if self.optimiser is not None and self.optimiser in OPTIMISERS:
            given = dict(OPTIMISERS[self.optimiser]._recipe) | given
        if "batch" in given and "global_batch" not in given:
            given["global_batch"] = None  # so many samples a rank, in the place of the recipe's for all of them
        return replace(recipe, **given)

    def completed(self) -> "Config":
        """Return the options with the model's recipe filled in, and without those that the optimiser does not take.

        The options for data of a path are only checked: what they leave open depends on the data, see `suited`.
        `UsageError` names the first value that is wrong.
        """
        moved: dict[str, Any] = put_in_place(self.values(), "command")[0]  # as in the trials of a sweep
        if moved:
            return replace(self, **moved).completed()
        if self.non_iid == "own":
            raise UsageError("--non-iid own: only a program can give each replica its samples; use by(COLUMN)")
        paths: dict[str, Any] = {
            one.name: Path(os.path.expanduser(path))
            for one in fields(self)
            if isinstance(path := getattr(self, one.name), Path)
        }
        config = replace(self, **paths)
        words = {"algorithm": self.algorithm, "strategy": self.strategy, "compress": self.compress}
        check_placed(words if os.path.exists(self.model) else words | {"model": self.model}, "command")
        filled = config._filled(checks=True)
        if not (self.has_path or self.is_published):
            return filled
        still_open = {name: getattr(self, name) for name in (*RECIPE_OPTIONS, *OPEN)}
        if self.model == "auto":
            source = Path(os.path.expanduser(str(self.data))).absolute()
            name = self.name or (root_of(source) if is_pattern(source) else source).stem.lstrip(".") or "run"
            still_open |= {"model": "auto", "name": name}
        return replace(filled, **still_open)

    def suited(self, samples: DescribedSamples) -> "Config":
        """Return the completed options for these samples of a path: with a model that suits them, if none is given.

        The recipes are for thousands of samples. Fewer get a smaller batch and more epochs, unless those are given.
        The rates of mlp and cnn are for small inputs, and diverge on some others: so their gradient is clipped.
        """
        if not self.has_path:
            return self
        config = self if self.model != "auto" else replace(self, model=suited_model(samples))
        recipe = config.recipe
        if recipe.global_batch is None and self.batch is None and samples.count < 256 * STEPS_AN_EPOCH:
            config = replace(config, global_batch=max(32, 1 << (samples.count // STEPS_AN_EPOCH).bit_length()))
        if config.model in ("mlp", "cnn") and (self.lr, self.clip, self.optimiser, self.strategy) == (
            None,
            None,
            None,
            "sync",
        ):
            config = replace(config, clip=CLIP)
        batch = config.recipe.global_batch
        if self.epochs is None and batch and samples.kind not in ("text", "table"):
            wanted = math.ceil(FEWEST_STEPS / math.ceil(samples.count / batch))
            config = replace(config, epochs=max(recipe.epochs, min(wanted, MOST_EPOCHS)))
        return replace(
            config._filled(checks=self.model == "auto"), data=os.path.abspath(os.path.expanduser(str(self.data)))
        )

    @property
    def is_embedded(self) -> bool:
        """Whether the data need no files of the user."""
        return self.recipe.data in EMBEDDED

    @property
    def _model(self) -> str:
        """The model; for auto the one that suits the data of a name, and until the data of a path are read, mlp."""
        if self.is_published and os.path.exists(folder := os.path.expanduser(self.model)):
            return os.path.abspath(folder)
        if self.model != "auto":
            return self.model
        named = EMBEDDED.get(self.data or "") or READERS.get(self.data or "")
        return "mlp" if named is None or named.kind == "images" else SUITED[named.kind]

    def _filled(self, checks: bool = False) -> "Config":
        """Return the options with the values of their recipe. If it `checks`, raise `UsageError` for a wrong one."""
        recipe, stages = self.recipe, self.stages
        samples = recipe.global_batch or recipe.batch * stages  # of a step, at least
        strategy, topology = (self.strategy, self.topology) if self.topology else without_graph_file(self.strategy)
        config = replace(
            self,
            **{name: getattr(recipe, name) for name in RECIPE_OPTIONS - {"batch"}},  # see `global_batch_on`
            model=self._model,
            name=(Path(self._model.partition("@")[0]).name.lstrip(".") or "run") if self.name is None else self.name,
            scale_lr=self.scale_lr or self.lr is None,
            tokenizer=None if self.tokenizer is None else located(self.tokenizer),
            from_scratch=self.from_scratch or None,
            reproducible=self.reproducible or None,
            reproducible_parts=self.parts if self.reproducible_parts is None else self.reproducible_parts,
            device="cuda" if self.device == "gpu" else self.device,
            pipeline=self.pipeline or "1f1b",
            shard=None if self.shard == "none" and not self.is_hybrid else self.shard,
            loss=None if self.loss == "huber" else self.loss,
            compress=None if self.compress == "none" else self.compress,
            microbatches=self.microbatches or (1 if stages == 1 or self.reproducible else min(4 * stages, samples)),
            network=None if self.network is None else located(self.network),
            algorithm=located(self.algorithm) if own_file(self.algorithm) else self.algorithm,
            strategy=re.sub(r"[^\s(),=:]+\.py", lambda file: located(file[0]), strategy),
            topology=located(topology) if topology and (own_file(topology) or is_graph_file(topology)) else topology,
        )
        if self.chosen is not None and self.mesh != AUTO:  # a run of --mesh auto continues on a given mesh
            config = replace(config, chosen=None, memory=None, network=config.network if self.virtual else None)
        if checks:
            is_known = self.entry is not UNFETCHED  # else the model's family may have a larger batch
            replace(config, global_batch=config.global_batch if is_known else self.global_batch).check()
        defaults: dict[str, Any] = {name: getattr(Config, name) for name in unused_options(recipe.optimiser)}
        if self.mesh == AUTO:  # what is not given is left to the planner
            defaults |= {"shard": self.shard, "microbatches": self.microbatches or None, "pipeline": self.pipeline}
        if (self.latency, self.bandwidth) != (None, None):  # from here on, the name of the interconnect has them
            from mpitrain.interconnect.read import network_name

            network = network_name(self.network, self.latency, self.bandwidth)
            defaults |= {"network": network, "latency": None, "bandwidth": None}
        return replace(config, **defaults)

    @property
    @as_flags()
    def making(self) -> Maker:
        """What makes the strategy; on a mesh with `shard`, the one between replicas."""
        return placed(Maker.of(strategy_named(self.strategy, self.compress)), self)

    def load(
        self,
        schema: Schema | None = None,
        purpose: Purpose = "train",
        edition: int = EDITION,
        team: Team | None = None,
        runs: Path | None = None,
    ) -> DescribedSamples:
        """Return the data, as `mpitrain.data.catalogue.read` does. Raise `UsageError` if they cannot be read."""
        recipe = self.recipe
        sized = self.model == "gpt" or (self.model == "auto" and self.size is not None)
        options = self.for_reader(
            sequence=recipe.gpt_size.sequence if sized else self.sequence,
            kinds=() if self.model == "auto" else self.entry.kinds,
            per_step=self.model in ("auto", PER_POSITION),
        )
        return read(
            recipe.data,
            self.data_dir,
            options,
            schema=schema,
            purpose=purpose,
            edition=edition,
            team=team,
            runs=runs or self.run_dir,
        )


OPEN = ("microbatches", "momentum", "nesterov", "betas", "scale_lr")
"""What depends on the data of a path or on a published model, besides the options of a recipe."""

STEPS_AN_EPOCH, FEWEST_STEPS, MOST_EPOCHS = 100, 400, 40
"""What `Config.suited` aims at for few samples."""

CLIP = 3.0

LARGEST_BATCH = 512
"""Up to here the global batch grows with the ranks, unless `--batch` is given. Beyond it, the rates of mlp and cnn
become unstable, and their epochs have too few steps."""

UNFETCHED = MODELS["mlp"]._replace(kinds=(), recipe=FINE_TUNING(lr=1e-4, global_batch=8))


def located(name: str) -> str:
    """The same network or algorithm from any working directory: a file by its whole path, a name as it is."""
    name = os.path.expanduser(name)
    file = own_file(name) or name
    return f"{Path(file).absolute()}{name[len(file) :]}" if os.path.exists(file) else name
