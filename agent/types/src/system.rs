//! Bodies of `/version`, `/info`, `/events`, `/auth` and `/system/df`.
