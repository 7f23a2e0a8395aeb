"""Model descriptions, built from dimensions, a Hugging Face config or a traced module."""
