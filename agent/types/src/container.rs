//! Bodies of the `/containers` and `/exec` routes.
