"""The local step of many clients at once, and what stands against it.

The arithmetic is that of single steps; a first trial compares both.
"""
