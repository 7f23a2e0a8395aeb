"""The exchange of a worker whose model is split over several ranks."""
