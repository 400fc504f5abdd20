"""Draws the demo's chart of how wind and fog affect departures."""

from itertools import pairwise
from pathlib import Path

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure  # unlike pyplot, this needs no display

WIND_MPH = [0.0, 5, 10, 15, 20, 25, 30, 100]
VISIBILITY_MILES = [0.0, 0.5, 1, 2, 4, 6, 9, 10.1]  # stations report at most 10
DELAY = "#b5341f"
CANCELLED = "#5b7c99"
GREY = "#555555"


def draw(delays: pd.DataFrame, path: Path) -> None:
    """Write a PNG of the mean delay and the share of cancelled flights, by wind and by visibility."""
    figure = Figure(figsize=(11, 6.4), layout="constrained")
    axes = figure.subplots(2, 2, sharex="col", sharey="row")
    for column, measure, edges, label in (
        (0, "wind_speed", WIND_MPH, "wind, mph"),
        (1, "visib", VISIBILITY_MILES, "visibility, miles"),
    ):
        bins = _aggregate_by_weather(delays, measure, edges)
        _draw_bars(axes[0, column], bins["mean_delay"], DELAY)
        _draw_bars(axes[1, column], bins["percent_cancelled"], CANCELLED)
        axes[1, column].set_xticks(range(len(bins)), bins.index)
        axes[1, column].set_xlabel(f"{label}, with the number of scheduled flights", color=GREY)
    axes[0, 0].set_ylabel("mean departure delay, minutes", color=GREY)
    axes[1, 0].set_ylabel("cancelled, percent", color=GREY)
    first_hour = delays["hour"].min().tz_convert("America/New_York")
    last_hour = delays["hour"].max().tz_convert("America/New_York")
    figure.suptitle(
        f"Departures from EWR, JFK and LGA from {first_hour:%Y-%m-%d} to {last_hour:%Y-%m-%d}: "
        f"{delays['flights'].sum():,} flights in {len(delays):,} airport hours"
    )
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=120)


def _aggregate_by_weather(delays: pd.DataFrame, measure: str, edges: list[float]) -> pd.DataFrame:
    """Aggregate by intervals of a weather column. Each hour is weighted by its number of flights."""
    intervals = pd.cut(delays[measure], edges, right=False)
    sums = delays.groupby(intervals, observed=False)[["flights", "cancelled", "delay_minutes"]].sum()
    names = [f"{low:g}-{high:g}" for low, high in pairwise(edges)]
    names[-1] = f"{edges[-2]:g} or more"
    return pd.DataFrame(
        {
            "mean_delay": sums["delay_minutes"] / (sums["flights"] - sums["cancelled"]),
            "percent_cancelled": 100 * sums["cancelled"] / sums["flights"],
        }
    ).set_axis([f"{name}\n{flights:,}" for name, flights in zip(names, sums["flights"], strict=True)])


def _draw_bars(axes: Axes, values: pd.Series, color: str) -> None:
    bars = axes.bar(range(len(values)), values.fillna(0), color=color, width=0.7)
    axes.bar_label(bars, [f"{value:.1f}" for value in values], color=GREY, fontsize=9, padding=2)
    axes.spines[["top", "right"]].set_visible(False)
    axes.tick_params(colors=GREY)
    axes.margins(y=0.12)
