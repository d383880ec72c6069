//! Bodies of the `/tasks` routes.
