"""Clients of counters, locks and lifetimes, and checks of their records. Times are in nanoseconds."""

from __future__ import annotations

import math
import random
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

import starstore

SECOND = 10**9
COUNTERS = [f"counter/{number}" for number in range(4)]
LOCK_SECONDS = 2
#: The lifetimes of objects that end during a test, and of those that outlast it.
SHORT_SECONDS = 3
LONG_SECONDS = 30 * 86_400
#: How far the cluster's time may be from this process's. Servers exchange their clocks once a second.
CLOCK_ERROR = SECOND


@dataclass
class Increment:
    key: str
    call: float
    ret: float = math.inf
    sum: int | None = None


class RecordedCounters:
    """Any number of threads call `step`."""

    def __init__(self) -> None:
        self.increments: list[Increment] = []

    def step(self, store: starstore.Client, draw: random.Random) -> bool:
        increment = Increment(draw.choice(COUNTERS), time.monotonic_ns())
        self.increments.append(increment)
        with suppress(starstore.UnavailableError):
            increment.sum = store.increment(increment.key)
            increment.ret = time.monotonic_ns()
        return increment.sum is not None

    def check_value(self, key: str, value: int, start: float, end: float) -> None:
        """Fails unless the counter may have had this value at some time from `start` to `end`."""
        increments = [one for one in self.increments if one.key == key]
        least = max((one.sum or 0 for one in increments if one.ret < start), default=0)
        # An increment that has returned a higher sum is not part of this value.
        most = sum(one.call <= end and (one.sum or 0) <= value for one in increments)
        assert least <= value <= most, f"{key} is {value}, but must be from {least} to {most}"

    def check(self, store: starstore.Client, start: float, end: float) -> None:
        for key in COUNTERS:
            self.check_value(key, int(bytes(store[key])), start, end)

    def check_sums(self) -> None:
        """Fails if an increment was lost, counted twice, or counted before one that had returned at its call."""
        for key in COUNTERS:
            unanswered = [one.call for one in self.increments if one.key == key and one.sum is None]
            answered = {one.sum: one for one in self.increments if one.key == key and one.sum is not None}
            assert len(answered) + len(unanswered) == sum(one.key == key for one in self.increments), (
                f"two increments of {key} have the same sum"
            )
            latest_call = 0.0
            for number, (value, one) in enumerate(sorted(answered.items()), 1):
                assert number <= value <= number + sum(call <= one.ret for call in unanswered), f"{one} is miscounted"
                assert latest_call <= one.ret, f"{one} has a higher sum than a later increment"
                latest_call = max(latest_call, one.call)


@dataclass
class Holding:
    """The holder has seen the lock as held at `start` and at `end`."""

    token: int
    call: int
    start: int
    end: int


class RecordedLocks:
    """Several threads call `step`, and compete for one lock."""

    def __init__(self) -> None:
        self.holdings: list[Holding] = []
        self.losses = 0

    def step(self, store: starstore.Client, draw: random.Random) -> bool:
        """Some holdings outlast the lock's lifetime, so they need renewals."""
        call = time.monotonic_ns()
        seconds = 1.5 * LOCK_SECONDS if draw.random() < 0.05 else 0.1
        try:
            with store.lock("lock", ttl=LOCK_SECONDS) as lock:
                start = time.monotonic_ns()
                ends = []
                while (now := time.monotonic_ns()) < start + seconds * SECOND and lock.held:
                    ends.append(now)
                    time.sleep(0.02)
                if ends:
                    self.holdings.append(Holding(lock.token, call, start, ends[-1]))
        except (starstore.LockLostError, starstore.UnavailableError):
            self.losses += 1
            return False
        return True

    def check(self) -> None:
        pairs = list(pairwise(sorted(self.holdings, key=lambda holding: holding.start)))
        for earlier, later in pairs:
            assert earlier.end < later.start, f"{earlier} and {later} have held the lock at once"
            assert earlier.token < later.token, f"{later} has no higher token than {earlier}"
        assert any(later.call < earlier.end for earlier, later in pairs), "nobody has waited for the lock"


@dataclass
class Lifetime:
    """An object whose lifetime was last set from `call` to `ret`. `seconds` is infinite if it has none."""

    key: str
    seconds: float
    call: int
    ret: int


class RecordedLifetimes:
    """One thread calls `step`."""

    def __init__(self) -> None:
        self.lifetimes: list[Lifetime] = []
        self.wall_clock_offset = time.time_ns() - time.monotonic_ns()

    def step(self, store: starstore.Client, draw: random.Random) -> bool:
        """Writes an object, changes its lifetime, and reads a recent one."""
        key = f"session/{draw.randbytes(8).hex()}"
        first = draw.choice([SHORT_SECONDS, LONG_SECONDS])
        seconds = draw.choice([SHORT_SECONDS, LONG_SECONDS, None])
        with suppress(starstore.UnavailableError):
            call = time.monotonic_ns()
            store.put(key, key.encode(), ttl=first)
            written = Lifetime(key, first, call, time.monotonic_ns())
            if store.expire(key, seconds) is None:
                self.check_object(written, None)
                self.lifetimes.append(written)
            else:
                self.lifetimes.append(Lifetime(key, seconds or math.inf, written.ret, time.monotonic_ns()))
            recent = draw.choice(self.lifetimes[-40:])
            self.check_object(recent, store.stat(recent.key))
            return True
        return False

    def check_object(self, lifetime: Lifetime, info: starstore.ObjectInfo | None) -> None:
        """Checks what a read has just found. An object may end late, because faults delay its expiry."""
        earliest = lifetime.call + lifetime.seconds * SECOND - CLOCK_ERROR
        latest = lifetime.ret + lifetime.seconds * SECOND + CLOCK_ERROR
        if info is None:
            assert time.monotonic_ns() >= earliest, f"{lifetime} has ended early"
        else:
            deadline = info.expires.timestamp() * SECOND - self.wall_clock_offset if info.expires else math.inf
            assert earliest <= deadline <= latest, f"{lifetime} has the deadline {deadline}"

    def check(self, store: starstore.Client, written_before: float) -> None:
        """Checks a healthy cluster, in which no object may end late."""
        for lifetime in self.lifetimes:
            if lifetime.ret < written_before:
                is_overdue = time.monotonic_ns() > lifetime.ret + lifetime.seconds * SECOND + 2 * CLOCK_ERROR
                info = store.stat(lifetime.key)
                self.check_object(lifetime, info)
                assert info is None or not is_overdue, f"{lifetime} has not ended"
