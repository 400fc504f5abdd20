"""Users' dataclasses, pydantic models, named tuples and typed dicts as schemas and rows."""
