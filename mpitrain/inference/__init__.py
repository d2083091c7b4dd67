"""What a trained model does: predictions, generated text, and exports.

trained.py          loads the model of a run
frozen_network.py   its weights on a mesh; prediction.py shares the samples between ranks, and keeps their order
generation.py       continues texts: models/decoding.py draws the tokens, with the weights in panel_weights.py
outputs/            the files that `predict` writes
onnx/               a forward as an ONNX file

Inference is a training's replica with nothing trainable, so meshes and shards are the trainer's. Generation is bound by
reading the weights. So they keep their stored types, in panels that a kernel reads once for all rows
(`panel_weights.py`).
"""
