"""Depots count the trips of their trucks. Each truck is an agent with a state of its own."""

import asyncio

from pydantic import BaseModel

import aip


class Logbook(BaseModel):
    trips: int = 0

    def add_trip(self) -> int:
        self.trips += 1
        return self.trips


class Truck(aip.Agent):
    State = Logbook

    @aip.capability
    async def drive(self, ctx: aip.Context) -> int:
        """Record a trip, and return the number of this truck's trips."""
        return await ctx.update(Logbook.add_trip)


class Depot(aip.Agent):
    @aip.capability
    async def dispatch(self, city: str, trucks: int, ctx: aip.Context) -> int:
        """Send each truck of a city on a trip, and return all their trips so far."""
        trips = [ctx.call(f"truck/{city}-{number}", "drive") for number in range(trucks)]
        return sum(await asyncio.gather(*trips))

    @aip.capability
    async def add_up(self, trips: list[int]) -> int:
        return sum(trips)
