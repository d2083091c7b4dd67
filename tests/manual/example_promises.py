"""What the examples must learn, on CPUs and on a GPU."""

PROMISED = {
    "gated_layer.py": (r"f1 has not improved in 5 evaluations.*F1 of the best weights: ([\d.]+)", 0.9, 1),
    "cart_pole.py": (r"the pole stays up for (\d+) of 200 ticks", 196, 200),
    "knowledge_graph.py": (r"hits@10: ([\d.]+)%; by chance: 1.7%", 85, 100),
    "heat_surrogate.py": (r"error of the surrogate: ([\d.]+)%", 0, 3),
    "vae.py": (r"negative ELBO: ([\d.]+) nats, of which KL: [67]\.", 11.4, 12.4),
    "two_towers.py": (r"recall@1 among 500 items: ([\d.]+)%; loss: (1\.9|2\.0)", 72, 75),
    "fourier_operator.py": (r"relative error on a grid four times as fine: ([\d.]+)%", 0, 2),
    "graph_network.py": (r"nodes of new graphs that are judged rightly: ([\d.]+)%", 99.5, 100),
    "molecules.py": (r"forces of new molecules, RMSE over the standard deviation: ([\d.]+)%", 0, 10),
    "heat_physics.py": (r"after adam: 0\.[2-9].*after lbfgs: ([\d.]+)%", 0, 0.1),
}
"""What the examples of the library print, and between which numbers that lies."""
