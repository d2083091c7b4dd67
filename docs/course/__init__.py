"""The course: twelve lessons, each with a notebook, an exercise and a model solution. `mpitrain teach` uses them."""
