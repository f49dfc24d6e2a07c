//! A macro with which each metric is declared once.
//!
//! Called by the `metrics.rs` of each crate. Must not know any metric.

/// Declares a struct of metrics, with one row for each field.
///
/// ```text
/// declare_metrics! {
///     /// The metrics of a cache.
///     pub struct Metrics {
///         pub hits: Counter => "hits", "Reads that were answered from memory";
///         fill: Histogram = latency_histogram() => "fill", "Time to fill", Unit::Seconds;
///         disk: DiskMetrics => add_to;
///         shown: Mutex<Vec<String>>;
///     }
///
///     pub fn new(registry) with prefix "spline_cache";
/// }
/// ```
///
/// After a field's type, a row may have:
///
/// - `= value`, if the field does not start with its default. It may use the fields above it.
/// - `=> "name", "help"` for a metric, and then its unit if it has one. The help text also
///   documents the field, so write a comment only to say more.
/// - `=> method` instead, for a group of metrics that this method adds to a registry.
///
/// A field without `=>` is not registered.
///
/// The struct gets `Default`, and `add_to(&self, &mut Registry)`, which registers the metrics. The
/// last line declares a constructor that does both, with or without a prefix. A group needs none,
/// and a struct that has more to do at its start writes its own.
///
/// The caller imports `Registry`. By that import, the test of the manual finds files with metrics.
#[macro_export]
macro_rules! declare_metrics {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $struct:ident {
            $(
                $(#[$field_attribute:meta])*
                $field_visibility:vis $field:ident: $type:ty
                $(= $value:expr)?
                $(=> $name:literal, $help:literal $(, $unit:expr)?)?
                $(=> $add_group:ident)?;
            )*
        }

        $($new_visibility:vis fn $new:ident(registry) $(with prefix $prefix:literal)?;)?
    ) => {
        $(#[$attribute])*
        $visibility struct $struct {
            $(
                $(#[doc = $help] #[doc = ""])?
                $(#[$field_attribute])*
                $field_visibility $field: $type,
            )*
        }

        impl Default for $struct {
            fn default() -> Self {
                $(let $field: $type = $crate::declare_metrics!(@value $($value)?);)*
                Self { $($field),* }
            }
        }

        impl $struct {
            $(
                /// Makes the metrics, and adds them to `registry`.
                $new_visibility fn $new(registry: &mut Registry) -> Self {
                    $(let registry = registry.sub_registry_with_prefix($prefix);)?
                    let metrics = Self::default();
                    metrics.add_to(registry);
                    metrics
                }
            )?

            /// Adds the metrics to `registry`, under the prefix that it has.
            pub(crate) fn add_to(&self, registry: &mut Registry) {
                $(
                    $($crate::declare_metrics!(
                        @add registry, self.$field, $name, $help $(, $unit)?
                    );)?
                    $(self.$field.$add_group(registry);)?
                )*
            }
        }
    };

    (@value) => { Default::default() };
    (@value $value:expr) => { $value };

    (@add $registry:ident, $metric:expr, $name:literal, $help:literal) => {
        $registry.register($name, $help, $metric.clone())
    };
    (@add $registry:ident, $metric:expr, $name:literal, $help:literal, $unit:expr) => {
        $registry.register_with_unit($name, $help, $unit, $metric.clone())
    };
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
    use prometheus_client::registry::{Registry, Unit};

    declare_metrics! {
        struct Group {
            used: Gauge => "used", "Space in use", Unit::Bytes;
        }
    }

    declare_metrics! {
        struct Metrics {
            hits: Counter => "cache_hits", "Reads from memory";
            unregistered: Counter = hits.clone();
            group: Group => add_to;
        }

        fn new(registry) with prefix "example";
    }

    #[test]
    fn the_page_shows_what_is_declared() {
        let (mut registry, mut page) = (Registry::default(), String::new());
        let metrics = Metrics::new(&mut registry);
        metrics.unregistered.inc();
        metrics.group.used.set(7);

        encode(&mut page, &registry).expect("encodes");
        let expected = [
            "# HELP example_cache_hits Reads from memory.",
            "# TYPE example_cache_hits counter",
            "example_cache_hits_total 1",
            "# HELP example_used_bytes Space in use.",
            "# TYPE example_used_bytes gauge",
            "# UNIT example_used_bytes bytes",
            "example_used_bytes 7",
            "# EOF",
        ];
        assert_eq!(Vec::from_iter(page.lines()), expected);
    }
}
