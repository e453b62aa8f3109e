"""Small helpers that several packages use. They import nothing from decentral except its errors.

A helper that only one package needs belongs in that package.
"""
