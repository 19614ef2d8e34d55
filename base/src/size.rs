//! Rounded sizes for the output of commands. The configuration uses [`crate::config::ByteSize`], which is exact.

const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

/// Formats a size in the largest unit that it reaches, such as `340 KiB`. Units from MiB up get a decimal: `12.3 MiB`.
pub fn format_size(bytes: u64) -> String {
    let power = bytes.max(1).ilog(1_024).min(UNITS.len() as u32 - 1);
    let unit = 1_024_u64.pow(power);
    let name = UNITS[power as usize];
    match power {
        0 | 1 => format!("{} {name}", bytes.div_ceil(unit)),
        _ => format!("{:.1} {name}", bytes as f64 / unit as f64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_with_binary_units() {
        let sizes = [0, 1_000, 1_536, 3 << 19, 20 << 30, 1 << 52].map(format_size);
        assert_eq!(sizes, ["0 B", "1000 B", "2 KiB", "1.5 MiB", "20.0 GiB", "4096.0 TiB"]);
    }
}
