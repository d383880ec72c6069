//! Bodies of the `/secrets` and `/configs` routes.
