"""How far data-parallel training scales: the time of a step on many ranks, computed."""
