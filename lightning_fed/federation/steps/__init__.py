"""Local steps: one client's minibatch, the rules that change its gradient, and the joint step of a rank.

After the backward pass come SAM's second pass, accumulation, the local rules, the algorithm's correction and clipping.
Corrections see gradients as a matrix `[M, P]`, so the same code serves one client or a group. If nothing overrides the
hooks inside a step, the engine skips Lightning's dispatch (`steps/hooks_in_use.py`); tests require identical results on
both paths.

Clipping and SAM's perturbation use `foreach` operations on the parameters, since the norm of a whole row would round
differently from plain Lightning's.
"""
