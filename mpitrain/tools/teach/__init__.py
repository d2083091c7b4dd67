"""The course: exercises to fill in, and what marks them. docs/course/ has the lessons."""
