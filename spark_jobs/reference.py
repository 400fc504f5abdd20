"""Computes the expected result of `delays.py` with pandas, independently of Spark and jjq."""

from datetime import datetime
from pathlib import Path

import pandas as pd

LATE_MINUTES = 15
WEATHER = ["temp", "wind_speed", "wind_gust", "precip", "visib"]


def hourly_delays(flights_csv: Path, weather_csv: Path, until: datetime | None = None) -> pd.DataFrame:
    """Return one row for each airport and scheduled hour before `until`, sorted by hour and airport.

    Hours are in UTC and delays in minutes. Sums, means and shares cover the flights that departed. The weather columns
    are NaN if the station has no record for the hour.
    """
    flights = _read(flights_csv, ["time_hour", "origin", "dep_delay"], until)
    weather = _read(weather_csv, ["time_hour", "origin", *WEATHER], until)

    flights["left"] = flights["dep_delay"].notna()
    flights["late"] = flights["dep_delay"] > LATE_MINUTES
    hours = (
        flights.groupby(["time_hour", "origin"])
        .agg(
            flights=("left", "size"),
            departed=("left", "sum"),
            late=("late", "sum"),
            delay_minutes=("dep_delay", "sum"),
            max_delay=("dep_delay", "max"),
        )
        .reset_index()
    )
    hours.insert(3, "cancelled", hours["flights"] - hours["departed"])
    # 0/0 is NaN in pandas: an hour without departures has no mean.
    hours["mean_delay"] = hours["delay_minutes"] / hours["departed"]
    hours["share_late"] = hours["late"] / hours["departed"]
    hours = hours.drop(columns="departed").merge(weather, on=["time_hour", "origin"], how="left", validate="1:1")
    return hours.rename(columns={"time_hour": "hour"}).sort_values(["hour", "origin"], ignore_index=True)


def _read(path: Path, columns: list[str], until: datetime | None) -> pd.DataFrame:
    # Only NA is a missing value. Numbers are read as text, because read_csv's floats can be wrong in the last bit.
    frame = pd.read_csv(path, usecols=columns, na_values=["NA"], keep_default_na=False, dtype=str)
    frame = frame.astype({name: float for name in columns if name not in ("time_hour", "origin")})
    frame["time_hour"] = pd.to_datetime(frame["time_hour"], utc=True).astype("datetime64[us, UTC]")
    return frame if until is None else frame[frame["time_hour"] < until].copy()
