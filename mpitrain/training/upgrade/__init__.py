"""What stored runs of earlier releases need. They are converted here, so that other code knows only today's form.

    migrations.py    manifests, summaries and format 1, when a run is opened
    weights.py       adapters and the rules of padding, when weights are read
    runs.py          a program's trainer, which was built before `fit` saw its run; with run_texts.py and tables.py
    best.py          the best evaluation of callbacks

What decides how a model computes or reads its data is stored with it, also in today's format, and so is known below:
the marks of nn/marks.py, an A that adapters share (nn/layers/lora.py), and the rules of data/editions/.
"""
