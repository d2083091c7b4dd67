"""What a user can get wrong in the commands: one line, exit code 2."""

import pytest

from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.models import MODELS
from mpitrain.tools.measure.contenders import BENCHED

CHOICES = ", ".join(("auto", *MODELS))
FAULTS = {
    "--bach 3": "Unknown option: --bach. Did you mean --batch?",
    "--batch many": 'Invalid value for --batch: expected a whole number, found "many"',
    "--nesterov --momentum 0": "--nesterov: expected a --momentum above 0 with it, found 0",
    "prove --algorithm wing": "no algorithm 'wing': expected swing, ring or another that `mpitrain prove` lists",
    "prove -n 1.5": 'Invalid value for -n: expected a whole number, found "1.5"',
    "--seed array": (
        "Invalid value for --seed: array works only in a SLURM job array (sbatch --array=0-9): no SLURM_ARRAY_TASK_ID"
    ),
    "--batch 0": "--batch 0: expected 1 or more",
    "--hidden 8 0": "--hidden 8 0: expected widths of 1 or more",
    "--lr nan": "--lr nan: expected 0 or more",
    "--stall-warn 0": "--stall-warn 0.0: expected seconds, more than 0",
    "--momentum 1": "--momentum 1.0: expected 0 or more and less than 1",
    "--algorithm segmented_ring(pieces=3)": (
        "--algorithm segmented_ring(pieces=3): segmented_ring.allreduce has segments: found pieces=3"
    ),
    "--algorithm rings": (
        "--algorithm rings: expected ring, swing or another that `mpitrain prove allreduce` lists, library, or auto"
    ),
    "--model rnn": (
        f"--model rnn: expected {CHOICES}, a folder, or owner/name on the Hugging Face hub; did you mean cnn?"
    ),
    "--run-dir a\udcff": "--run-dir a\\udcff: expected a name in UTF-8",
    "--name a/b": "--name a/b: expected a name without /",
    "--config no.toml": "--config no.toml: cannot read no.toml: No such file or directory",
    "--resume no": "--resume no: expected the folder of a run: cannot read no/config.toml: No such file or directory",
    "--data mnist": "data mnist needs a folder of IDX files; give it with --data-dir",
    "frobnicate": "unexpected 'frobnicate': expected a command that mpitrain --help lists",
    "traim --epochs 2": "unexpected 'traim': expected a command that mpitrain --help lists; did you mean train?",
    "script.py": "unexpected 'script.py': no such file",
    "train --tp=2": "--tp: use --mesh tensor=N,pipeline=N",
    "submit -np 2": "-np: use --nodes N --ranks-per-node N",
    "report --tp": "Unknown option: --tp.",
    "report -x": "Unknown option: -x.",
    "models all": "unexpected 'all': expected options there; see mpitrain models --help",
    "teach start": "teach start: expected a lesson, 1 to 12",
    "prove allreduces": f"no collective 'allreduces': expected one of {', '.join(CATALOGUE)}",
    "prove bcast --algorithm library": (
        "library.bcast: the MPI library does not show its steps, so there is nothing to prove"
    ),
    "bench step --steps 0": "--steps 0: expected 1 or more",
    "draw -n 0": "--ranks 0: expected 1 to 64",
    "draw bcast --root 4 -n 4": "binomial_tree.bcast at size 4: root 4: expected a rank below 4",
    "bench allreduces": f"no collective 'allreduces' to measure: expected one of {', '.join(BENCHED)}",
    "bench gossip": f"no collective 'gossip' to measure: expected one of {', '.join(BENCHED)}",
    "bench bcast --nbytes 1K,,2K": "--nbytes : expected a number of bytes such as 4096, 64K or 100M",
    "bench bcast --nbytes 64k,1X": "--nbytes 1X: expected a number of bytes such as 4096, 64K or 100M",
    "bench bcast --algorithm ring": (
        "no algorithm 'ring' for bcast: expected one that `mpitrain prove bcast` lists, or library"
    ),
    "bench bcast --dtype f4": (
        "--dtype f4: expected one of float16, bfloat16, float32, float64, int8, int16, int32, int64"
    ),
    "bench bcast --rounds 0": "--rounds 0: expected 1 or more",
    "bench bcast --engine tcp": 'Invalid value "tcp" for --engine. Choose from: "auto", "mpi", "shared", "plain".',
    "bench bcast --json no/where.json": "--json no/where.json: expected a file in a folder where you can write",
    "bench bcast --algorithm library": "the MPI library cannot run bcast in a process without MPI: use engine mpi",
    "calibrate": "calibrate: one rank alone sends nothing; start more, with mpitrain run -n 2",
    "tune": "tune: one rank alone sends nothing; start more, with mpitrain run -n 2",
    "tune gossip": f"no collective 'gossip': expected some of {', '.join(BENCHED)}",
    "explain --nbytes 1K,x": "--nbytes x: expected a number of bytes such as 4096, 64K or 100M",
    "explain --tuning no.json": (
        "--tuning no.json: cannot be read: No such file or directory; make a new one with `mpitrain run -n N tune "
        "--out FILE`"
    ),
    "price --nbytes 1X": "--nbytes 1X: expected a number of bytes such as 4096, 64K or 100M",
    "price -n 262145": "--ranks 262145: expected 1 to 262144",
    "price -n 65 --network torus": "--ranks 65: 65 ranks on an interconnect for 64: torus 4 x 4 x 4, 1 us and "
    "10 GB/s a link",
    "price --alpha -1": "--alpha -1.0: expected seconds, 0 or more",
    "price --beta 1 --network flat": "--beta and --network: expected one or the other",
    "price allgatherv": f"no collective 'allgatherv': expected one of {', '.join(CATALOGUE)}",
    "price --algorithm library": (
        "library.allreduce: the MPI library does not show its steps, so there is nothing to price"
    ),
    "price --algorithm torus(rows=3)": "torus: rows=3 at size 8: expected a divisor of 8",
    "scale --model resnet": (
        'Invalid value "resnet" for --model. Choose from: "resnet50", "resnet101", "inception3", "vgg16", '
        '"gpt2". Did you mean "resnet50"?'
    ),
    "scale --network mesh": (
        "--network mesh: expected a TOML file, or one of cluster, ethernet, fat_tree, flat, horovod, torus"
    ),
    "scale --ranks few": "--ranks few: expected a number, or a range such as 1..4096",
    "scale --ranks 9..8": "--ranks 9..8: expected the smaller number first",
    "scale --ranks 1..70000": "--ranks 1..70000: expected 1 to 65536",
    "scale --network torus --ranks 1..128": "--ranks 1..128: expected 1 to 64",
    "scale --batch 0": "--batch 0: expected 1 or more",
    "scale --speed 0": "--speed 0.0: expected a number above 0",
    "scale --samples nan --model vgg16": "--samples nan: expected a number above 0",
    "scale --samples 5": "--samples 5.0: expected one --model with it, found 5",
    "scale --samples 5 --speed 5 --model vgg16": "--speed and --samples: expected one of them",
    "scale --bucket-bytes 0": "--bucket-bytes 0: expected 1 byte or more",
    "scale --cycle -1": "--cycle -1.0: expected seconds, 0 or more",
    "scale --algorithm library": (
        "--algorithm library: the MPI library does not show its steps, so there is nothing to price"
    ),
    "scale --algorithm torus(rows=5) --ranks 16 --network flat": "torus: rows=5 at size 16: expected a divisor of 16",
    "bench barrier --plot x.svg": "--plot x.svg: expected a collective with data; barrier has none",
    "bench bcast --plot no/x.svg": "--plot no/x.svg: expected a file in a folder where you can write",
    "bench bcast --plot x.doc": "--plot x.doc: expected a name that ends in .svg, .png or .pdf",
}


@pytest.mark.parametrize("words", FAULTS)
def test_faults_are_one_line(here, words):
    code, _, err = here(*words.split(" "))
    assert (code, err) == (2, f"mpitrain: {FAULTS[words]}\n")
