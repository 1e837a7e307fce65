"""Adds the `decimal_places` and `max_digits` of a `Decimal` to its JSON Schema, where pydantic leaves them out."""

from __future__ import annotations

from decimal import Decimal

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core.core_schema import DecimalSchema

_DIGITS_MAX = 300  # The bounds of a schema are floats, which end near 1e308.


class WithDigits(GenerateJsonSchema):
    """Uses only standard keywords, since providers of models may refuse others in the schema of a tool."""

    def decimal_schema(self, schema: DecimalSchema) -> JsonSchemaValue:
        schema, places, digits = schema.copy(), schema.get("decimal_places"), schema.get("max_digits")
        if places is not None and places < _DIGITS_MAX:
            schema.setdefault("multiple_of", Decimal(10) ** -places)
        if digits is not None and digits < _DIGITS_MAX:
            bound = Decimal(10) ** max(digits - (places or 0), 0)
            schema["lt"] = min(schema.get("lt", bound), bound)
            schema["gt"] = max(schema.get("gt", -bound), -bound)
        return super().decimal_schema(schema)
