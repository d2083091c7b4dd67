"""The three groups in which a `Trainer` takes most of its options. Each field is a keyword of it, too."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from mpitrain.collectives.catalogue import GraphLike
from mpitrain.device import Device
from mpitrain.optim.groups import ParameterGroup
from mpitrain.parallel.mesh import Mesh
from mpitrain.training.description.options import PARTS, Options
from mpitrain.world import AlgorithmLike


@dataclass(frozen=True, kw_only=True)
class Optimisation:
    """The options of a `Trainer` that say which parameters learn, and how gradients move them.

    Attributes:
        freeze: Patterns of the parameters that do not learn: a layer's path such as "encoder", or wildcards such as
            "*.bias". A pattern that begins with "!" makes an exception. Frozen parameters get no gradient, have no
            state in the optimiser, and are never sent.
        groups: Parameters with a learning rate or a weight decay of their own.
        clip: The limit for the norm of the gradient; a larger one is scaled down to it. 0 means no limit, too.
        average: The decay of a moving average of the weights, which is what is evaluated and saved; 0 for none.
        decays: "all", or "weights" to leave parameters of one dimension, such as biases, out of the weight decay.
        weight_decay: The optimiser's weight decay. Default: that of its class.
        momentum: The momentum of SGD and LARS. Default: 0.9.
        nesterov: Nesterov's momentum, for SGD.
        betas: The two decay rates of Adam and its like. Default: those of its class.
        schedule: How the learning rate falls after the warm-up: "constant", the default; "linear", "cosine", "step" or
            "polynomial". Those that fall to 0 do so with the last epoch, and a further step is refused.
        min_lr: The learning rate towards which the schedule falls, in the place of 0.
        warmup_steps: The steps in which the learning rate rises to `lr`; at most half of all steps count.
    """

    freeze: str | Sequence[str] = ()
    groups: Sequence[ParameterGroup] = ()
    clip: float = math.inf
    average: float = 0.0
    decays: str = "all"
    weight_decay: float | None = None
    momentum: float | None = None
    nesterov: bool = False
    betas: tuple[float, float] | None = None
    schedule: str | None = None
    min_lr: float | None = None
    warmup_steps: int | None = None


@dataclass(frozen=True, kw_only=True)
class Parallelism:
    """The options of a `Trainer` that say how the ranks share the work.

    Attributes:
        algorithm: The allreduce of the gradients, as --algorithm: "ring", "tree", "library" or a file such as
            "my_ring.py"; or an `Algorithm`.
        topology: The graph of a gossip strategy or of "diloco", as --topology: a name such as "star", or a file. Or a
            graph of networkx, a matrix, a list of edges, a list of these for the rounds, or a function of the round.
        compress: Send less, as --compress: "bf16", "topk(share=0.01)" and the like.
        bucket_bytes: Exchange gradients in buckets of at least this many bytes, while the others are still computed.
        mesh: A `Mesh`, or its sizes such as "pipeline=2,tensor=2". Default: all ranks are data parallel. With "auto",
            the planner chooses it; and `shard`, `pipeline`, `microbatches` and `recompute`, unless they are given.
        memory: The memory of a rank for mesh="auto", such as "16G". Default: 85 % of what is free.
        network: The interconnect that mesh="auto" plans for: a TOML file, or a name such as "cluster".
        chosen: What mesh="auto" has chosen. If it is given, it is kept as long as it suits the ranks and the options.
        shard: What the ranks divide, as --shard: "optimiser", "gradients" or "parameters". On a mesh with the dimension
            `shard`, the ranks of each replica do so, and the strategy runs between the replicas.
        weights: "shared" for one copy of the parameters in the memory of a node, as --weights.
        pipeline: The schedule of the pipeline's stages, such as "gpipe". Default: "1f1b".
        microbatches: Into how many parts each rank's samples are cut; their gradients are added. Default: 1.
        recompute: Keep only the input of each block for the backward, and compute the rest again.
        slowdown: Make this rank take so many times as long, to try what the others do then.
        slow: The same for some ranks by their numbers, as --slow: "1:4.0".
        reproducible: Compute the same bits on any number of ranks. It limits BLAS to one thread in this process.
        reproducible_parts: Into how many parts such a run cuts its global batch: the most data parallel ranks that it
            can use. Each part is a microbatch.
        balance: Let the data parallel replicas take shares of each global batch by their measured speed.
        non_iid: Give each replica training samples of its own, as --non-iid: "dirichlet(0.1)", "classes(2)", or
            "by(site)" with a column of the table that `mpitrain.data.load` has read. With "own", each replica gives
            the trainer its own samples, of any number.
        replica_weights: How much such replicas count: by their "samples", the default, or all "equal".
    """

    algorithm: AlgorithmLike = "auto"
    topology: GraphLike | None = None
    compress: str | None = None
    bucket_bytes: int = Options.bucket_bytes
    mesh: Mesh | str | None = None
    memory: str | None = None
    network: str | None = None
    chosen: str | None = None
    shard: str | None = None
    weights: str = "own"
    pipeline: str | None = None
    microbatches: int | None = None
    recompute: bool = False
    slowdown: float = 1.0
    slow: str | None = None
    reproducible: bool = False
    reproducible_parts: int = PARTS
    balance: bool = False
    non_iid: str | None = None
    replica_weights: str | None = None


@dataclass(frozen=True, kw_only=True)
class Computation:
    """The options of a `Trainer` that say where it computes, and with which numbers.

    Attributes:
        device: "cpu", the default; "cuda" or "gpu", for which the ranks of a node take turns at its GPUs; "emulated";
            or a `Device`.
        precision: The type of the model's numbers: "fp32", "tf32", "bf16", "fp16" or "fp64"; or "int16",
            which is float32 with large products on 16-bit integers.
        graphs: Record the pass over a microbatch once, and replay it: on a GPU as a CUDA graph. By default a CPU does
            so for small models of built-in layers with a built-in loss.
    """

    device: Device | str | None = None
    precision: str = "fp32"
    graphs: bool | None = None
