"""Adapts a trainer or a model to a stored run that began otherwise. A run that fits as it is never gets here."""
