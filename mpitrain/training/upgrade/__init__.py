"""What stored runs of earlier releases need. They are converted here, so that other code knows only today's form.

    migrations.py    manifests, summaries and format 1, when a run is opened
    weights.py       adapters and the rules of padding, when weights are read
    runs.py          a program's trainer, which was built before `fit` saw its run; with run_texts.py and tables.py
    best.py          the best evaluation of callbacks

Only the old rules for reading data are elsewhere, in data/editions/: `data.load` takes them without any run.
"""
