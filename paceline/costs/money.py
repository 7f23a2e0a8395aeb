"""Price, energy and emissions of a run."""

from paceline.costs.units import Count, Joules, Money, Number, Ratio, Seconds, Share, Watts, checked
from paceline.errors import JobError

ALL = Share(1)


@checked
def price(time: Seconds, devices: Count, per_hour: Money) -> Money:
    """The total price, given a price per device-hour.

    >>> price("7 d", 1024, 2)
    Money('344,064.00')
    """
    return Money(time / 3600 * devices * per_hour)


@checked
def spot_price(time: Seconds, devices: Count, per_hour: Money, discount: Share, lost: Share) -> Money:
    """The price on spot machines with a `discount`, where preemption wastes the fraction `lost` of the time.

    >>> spot_price("7 d", 1024, 2, "60%", "10%")
    Money('152,917.33')
    """
    if lost >= 1:
        raise JobError("all of the time is lost", "give less than 100%")
    return Money(price(time, devices, per_hour) * (1 - discount) / (1 - lost))


@checked
def energy(time: Seconds, devices: Count, power: Watts, load: Share = ALL, overhead: Ratio = Ratio(1.1)) -> Joules:  # noqa: B008
    """Energy use at the fraction `load` of full power, times the data centre's `overhead` (PUE). Source: Patterson et
    al. 2021, arXiv 2104.10350. Raises JobError for an overhead below 1.

    >>> energy("1 d", 8, "700 W", overhead=1)
    Joules('134.4 kWh')
    """
    if overhead < 1:
        raise JobError(f"overhead = {float(overhead):g}", "give a PUE of 1 or more")
    return Joules(time * devices * power * load * overhead)


@checked
def carbon(energy: Joules, grams_per_kwh: Number) -> Number:
    """Kilograms of CO₂ equivalent.

    >>> carbon("134.4 kWh", 400)
    Number('53.76')
    """
    return Number(energy / 3.6e6 * grams_per_kwh / 1000)


@checked
def per_token(cost: Money, tokens: Count) -> Money:
    """The cost of a million tokens.

    >>> per_token(1000, "1B")
    Money('1.00')
    """
    return Money(cost / tokens * 1e6)
