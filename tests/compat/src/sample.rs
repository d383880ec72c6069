//! Generates the values that a new fixture stores.
//!
//! [`Generator`] is a serde deserializer that invents its input. Every option
//! is `Some`, every list and map has one entry, neighbouring fields have
//! different values, and the samples together use every enum variant. A field
//! that is later lost or swapped therefore changes a value.

use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};
use std::collections::BTreeMap;

/// Values generated per type. This is enough to reach every variant of an enum
/// that is nested in one variant of another.
const ROUNDS: usize = 1000;

/// Returns two values with opposite booleans, and one more for each further
/// value that used an enum variant for the first time.
pub(crate) fn all<T: DeserializeOwned>() -> Vec<T> {
    let mut generator = Generator::default();
    let mut samples = Vec::new();
    for round in 0..ROUNDS {
        generator.counter = 0;
        generator.flag = round % 2 == 1;
        generator.used_new_variant = false;
        let value = T::deserialize(&mut generator).expect("a sample can be generated");
        if round < 2 || generator.used_new_variant {
            samples.push(value);
        }
    }
    samples
}

#[derive(Default)]
struct Generator {
    counter: u16,
    flag: bool,
    /// The type that is being generated, which may parse the next string.
    wanted_type: &'static str,
    /// How often each enum, identified by its variants, has been generated.
    uses: BTreeMap<&'static [&'static str], usize>,
    used_new_variant: bool,
    /// The types of the options whose values are being generated.
    open_options: Vec<&'static str>,
}

impl Generator {
    fn next(&mut self) -> u16 {
        self.counter += 1;
        self.counter
    }

    fn generate<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.wanted_type = std::any::type_name::<S::Value>();
        seed.deserialize(self)
    }

    fn items(&mut self, remaining: usize) -> Items<'_> {
        Items {
            generator: self,
            remaining,
        }
    }
}

/// Each integer is too large for the next smaller type.
macro_rules! integers {
    ($($deserialize:ident $visit:ident $type:ty, $base:expr;)*) => {$(
        fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit($base + <$type>::from(self.next()))
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &mut Generator {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let name = std::any::type_name::<V::Value>();
        if name == std::any::type_name::<serde_json::Value>() {
            return self.deserialize_str(visitor);
        }
        Err(de::Error::custom(format!("cannot generate a {name}")))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 f32 f64 char unit_struct identifier ignored_any
    }

    integers! {
        deserialize_u16 visit_u16 u16, 1000;
        deserialize_u32 visit_u32 u32, 100_000;
        deserialize_i32 visit_i32 i32, 100_000;
        deserialize_u64 visit_u64 u64, 5_000_000_000;
        deserialize_i64 visit_i64 i64, 5_000_000_000;
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(0x80 | self.next().to_le_bytes()[0])
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.flag = !self.flag;
        visitor.visit_bool(self.flag)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = self.next();
        visitor.visit_string(if self.wanted_type.contains("Digest") {
            format!("sha256:{number:064x}")
        } else if self.wanted_type.contains("DataIdentity") {
            format!("{number:016x}:1:0a0b0c0d:2")
        } else {
            format!("s{number}")
        })
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(&self.next().to_be_bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // A type that contains itself would have no end.
        let name = std::any::type_name::<V::Value>();
        if self.open_options.contains(&name) {
            return visitor.visit_none();
        }
        self.open_options.push(name);
        let value = visitor.visit_some(&mut *self);
        self.open_options.pop();
        value
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(1))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.items(1))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(len))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(len))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(fields.len()))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // `Next` exists only in test builds, as a variant of a future version.
        let variants = variants.trim_suffix(&["Next"]);
        let uses = self.uses.entry(variants).or_default();
        let variant = variants[*uses % variants.len()];
        self.used_new_variant |= *uses < variants.len();
        *uses += 1;
        visitor.visit_enum(Variant {
            generator: self,
            name: variant,
        })
    }
}

/// The elements of a sequence, or the entries of a map.
struct Items<'a> {
    generator: &'a mut Generator,
    remaining: usize,
}

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        self.generator.generate(seed).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.generator.generate(seed)
    }
}

struct Variant<'a> {
    generator: &'a mut Generator,
    name: &'static str,
}

impl<'de> de::EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(self.name.into_deserializer())?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.generator.generate(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.generator.items(len))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.generator.items(fields.len()))
    }
}
