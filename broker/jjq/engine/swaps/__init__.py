"""Drafts, and the swaps that replace, correct, revert and rename topics."""
