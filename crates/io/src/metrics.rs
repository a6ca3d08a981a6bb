//! Structs of Prometheus metrics, with one row per metric.

/// Defines a struct of metrics, with `Default` and a `register` function. The caller needs `prometheus_client`.
///
/// A row is `field: Type => "name", "help";`. `in Unit` after the name adds a unit, and `= value` after the type
/// replaces the type's default. A field without a name is not exported.
#[macro_export]
macro_rules! metrics_struct {
    (@value) => { Default::default() };
    (@value $value:expr) => { $value };
    (@register $registry:ident, $metric:expr, $name:literal, $help:literal) => {
        $registry.register($name, $help, $metric)
    };
    (@register $registry:ident, $metric:expr, $name:literal, $help:literal, $unit:ident) => {
        $registry.register_with_unit($name, $help, prometheus_client::registry::Unit::$unit, $metric)
    };
    ($(#[$meta:meta])* $visibility:vis struct $metrics:ident {$(
        $(#[$field_meta:meta])*
        $field_visibility:vis $field:ident: $type:ty $(= $value:expr)?
            $(=> $name:literal $(in $unit:ident)?, $help:literal)?;
    )+}) => {
        $(#[$meta])*
        #[derive(Debug)]
        $visibility struct $metrics {
            $($(#[$field_meta])* $field_visibility $field: $type),+
        }

        impl Default for $metrics {
            fn default() -> Self {
                Self { $($field: $crate::metrics_struct!(@value $($value)?)),+ }
            }
        }

        impl $metrics {
            /// Creates the metrics and adds them to `registry`.
            $visibility fn register(registry: &mut prometheus_client::registry::Registry) -> Self {
                let metrics = Self::default();
                $($($crate::metrics_struct!(@register registry, metrics.$field.clone(), $name, $help $(, $unit)?);)?)+
                metrics
            }
        }
    };
}
