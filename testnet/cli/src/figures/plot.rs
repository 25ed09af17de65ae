//! Standalone SVG line plots over a knob that ranges from 1 to infinity.
//!
//! Infinity is drawn at the right, after an axis break. The segment that leads there is thin,
//! because it contains no measurements.

use opus_report::console::put;

/// Size of the plot without its legend.
const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 430.0;

/// Margins of the plot area. The right margin holds the point at infinity.
const LEFT: f64 = 66.0;
const RIGHT: f64 = 92.0;
const TOP: f64 = 72.0;
const BOTTOM: f64 = 58.0;

/// Horizontal distance from the last finite value to infinity.
const BREAK: f64 = 58.0;

/// Height of a legend row.
const LEGEND: f64 = 20.0;

/// Maximum number of ticks per axis.
const MARKS_MAX: f64 = 8.0;

/// Colour of secondary text.
const GREY: &str = "#5b6673";

/// A plot with two axes.
#[derive(Debug)]
pub(super) struct Plot<'a> {
    pub(super) title: &'a str,
    pub(super) subtitle: &'a str,
    pub(super) y_label: &'a str,
    /// Start of the y axis.
    pub(super) y_from: f64,
    pub(super) lines: Vec<PlotLine>,
}

/// A line with points in ascending knob order. The last point may be at infinity.
#[derive(Debug)]
pub(super) struct PlotLine {
    pub(super) name: String,
    pub(super) colour: &'static str,
    pub(super) stroke: Stroke,
    pub(super) points: Vec<(f64, f64)>,
}

/// How a line is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stroke {
    /// With a dot at each point.
    Solid,
    /// With a dot at each point.
    Dashed,
    /// A reference line without dots.
    Dotted,
}

impl Stroke {
    const fn pattern(self) -> &'static str {
        match self {
            Self::Solid => "",
            Self::Dashed => " stroke-dasharray=\"7 4\"",
            Self::Dotted => " stroke-dasharray=\"2 4\" stroke-linecap=\"round\"",
        }
    }
}

/// Maps values to plot coordinates.
#[derive(Clone, Copy, Debug)]
struct Scale {
    /// Largest finite knob.
    x_to: f64,
    y_from: f64,
    y_to: f64,
    /// Top of the plot area.
    top: f64,
}

impl Scale {
    fn x(self, knob: f64) -> f64 {
        let end = WIDTH - RIGHT;
        if knob.is_infinite() {
            end + BREAK
        } else {
            LEFT + (end - LEFT) * (knob - 1.0) / (self.x_to - 1.0)
        }
    }

    fn y(self, value: f64) -> f64 {
        let share = (value - self.y_from) / (self.y_to - self.y_from);
        self.bottom() - (HEIGHT - TOP - BOTTOM) * share
    }

    fn bottom(self) -> f64 {
        self.top + HEIGHT - TOP - BOTTOM
    }
}

impl Plot<'_> {
    /// Renders the plot.
    pub(super) fn svg(&self) -> String {
        let legend = LEGEND * self.lines.len() as f64;
        let height = HEIGHT + legend;
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let finite = points().map(|point| point.0).filter(|x| x.is_finite());
        let values = points().map(|point| point.1).filter(|y| y.is_finite());
        let top = values.fold(self.y_from, f64::max);
        let step = step_of(top - self.y_from);
        let scale = Scale {
            x_to: finite.fold(1.5, f64::max),
            y_from: self.y_from,
            // Do not add a tick for a value that barely exceeds the last one.
            y_to: self.y_from + step * ((top - self.y_from) / step - 0.05).ceil().max(1.0),
            top: TOP + legend,
        };
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
             width=\"{WIDTH}\" height=\"{height}\" role=\"img\" font-size=\"13\" \
             font-family=\"system-ui, Helvetica, Arial, sans-serif\">\n\
             <rect width=\"{WIDTH}\" height=\"{height}\" fill=\"#ffffff\"/>\n"
        );
        self.head(&mut svg);
        y_axis(&mut svg, scale, step, self.y_label);
        x_axis(&mut svg, scale);
        let dotted = |line: &&PlotLine| line.stroke == Stroke::Dotted;
        let below = self.lines.iter().filter(dotted);
        for line in below.chain(self.lines.iter().filter(|line| !dotted(line))) {
            line.draw(&mut svg, scale);
        }
        svg.push_str("</svg>\n");
        svg
    }

    fn head(&self, svg: &mut String) {
        text(
            svg,
            (LEFT, 30.0),
            "font-size=\"18\" font-weight=\"600\"",
            self.title,
        );
        text(
            svg,
            (LEFT, 50.0),
            &format!("fill=\"{GREY}\""),
            self.subtitle,
        );
        let mut y = 74.0;
        for line in &self.lines {
            let PlotLine { colour, stroke, .. } = *line;
            put(
                svg,
                format_args!(
                    "<path d=\"M{LEFT} {:.1}h34\" stroke=\"{colour}\" stroke-width=\"2.2\"{}/>\n",
                    y - 4.5,
                    stroke.pattern()
                ),
            );
            text(svg, (LEFT + 44.0, y), "", &line.name);
            y += LEGEND;
        }
    }
}

impl PlotLine {
    fn draw(&self, svg: &mut String, scale: Scale) {
        let Self { colour, stroke, .. } = *self;
        let at = |&(x, y): &(f64, f64)| (scale.x(x), scale.y(y));
        let finite = self.points.iter().filter(|point| point.0.is_finite());
        let places: Vec<(f64, f64)> = finite.map(at).collect();
        let joined: Vec<String> = places
            .iter()
            .map(|(x, y)| format!("{x:.1},{y:.1}"))
            .collect();
        put(
            svg,
            format_args!(
                "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2.2\" \
                 stroke-linejoin=\"round\"{}/>\n",
                joined.join(" "),
                stroke.pattern()
            ),
        );
        let beyond = self.points.last().filter(|point| point.0.is_infinite());
        if let (Some((x, y)), Some((to_x, to_y))) = (places.last(), beyond.map(at)) {
            put(
                svg,
                format_args!(
                    "<path d=\"M{x:.1} {y:.1}L{to_x:.1} {to_y:.1}\" stroke=\"{colour}\" \
                     stroke-width=\"1\" stroke-dasharray=\"1 3\"/>\n"
                ),
            );
        }
        for point in &self.points {
            let ((x, y), (knob, value)) = (at(point), *point);
            let dot = match stroke {
                Stroke::Dotted => continue,
                Stroke::Dashed => ("#ffffff", colour),
                Stroke::Solid => (colour, "#ffffff"),
            };
            put(
                svg,
                format_args!(
                    "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3.6\" fill=\"{}\" stroke=\"{}\" \
                     stroke-width=\"1.2\"><title>alpha {}: {value:.3}</title></circle>\n",
                    dot.0,
                    dot.1,
                    knob_text(knob)
                ),
            );
        }
    }
}

/// Draws the y axis with its grid lines and labels.
fn y_axis(svg: &mut String, scale: Scale, step: f64, label: &str) {
    let marks = (scale.y_to - scale.y_from) / step;
    let mut mark = 0.0;
    while mark < marks + 0.5 {
        let value = scale.y_from + mark * step;
        let y = scale.y(value);
        let colour = if mark > 0.0 { "#e3e7ec" } else { "#9aa5b1" };
        put(
            svg,
            format_args!(
                "<path d=\"M{LEFT} {y:.1}H{:.1}\" stroke=\"{colour}\"/>\n",
                scale.x(f64::INFINITY) + 14.0
            ),
        );
        let style = format!("text-anchor=\"end\" fill=\"{GREY}\"");
        text(svg, (LEFT - 9.0, y + 4.5), &style, &decimal(value, step));
        mark += 1.0;
    }
    let middle = f64::midpoint(scale.top, scale.bottom());
    let turned = format!("text-anchor=\"middle\" transform=\"rotate(-90 18 {middle:.1})\"");
    text(svg, (18.0, middle), &turned, label);
}

/// Draws the x axis with its ticks, labels and the break before infinity.
fn x_axis(svg: &mut String, scale: Scale) {
    let bottom = scale.bottom();
    let step = step_of(scale.x_to - 1.0);
    let style = format!("text-anchor=\"middle\" fill=\"{GREY}\"");
    let mut mark = |knob: f64, name: &str| {
        let x = scale.x(knob);
        put(
            svg,
            format_args!("<path d=\"M{x:.1} {bottom:.1}v5\" stroke=\"#9aa5b1\"/>\n"),
        );
        text(svg, (x, bottom + 20.0), &style, name);
    };
    let mut knob = 1.0;
    while knob < scale.x_to + 0.5 * step {
        mark(knob, &decimal(knob, step));
        knob += step;
    }
    mark(f64::INFINITY, "\u{221e}");
    let gap = f64::midpoint(scale.x(scale.x_to), scale.x(f64::INFINITY));
    put(
        svg,
        format_args!(
            "<path d=\"M{:.1} {:.1}l6 -10h5l-6 10z\" fill=\"#ffffff\"/>\
             <path d=\"M{:.1} {:.1}l6 -10m5 0l-6 10\" stroke=\"#9aa5b1\"/>\n",
            gap - 5.5,
            bottom + 5.0,
            gap - 5.5,
            bottom + 5.0
        ),
    );
    let middle = f64::midpoint(LEFT, WIDTH - RIGHT);
    text(
        svg,
        (middle, bottom + 44.0),
        "text-anchor=\"middle\"",
        "alpha: bound on tree delay relative to direct delay",
    );
}

/// Draws text. It never comes from user input, so it needs no escaping.
fn text(svg: &mut String, (x, y): (f64, f64), style: &str, what: &str) {
    put(
        svg,
        format_args!("<text x=\"{x:.1}\" y=\"{y:.1}\" {style}>{what}</text>\n"),
    );
}

fn knob_text(knob: f64) -> String {
    if knob.is_infinite() {
        "\u{221e}".to_owned()
    } else {
        knob.to_string()
    }
}

/// Returns a round tick spacing that covers `span` with few ticks.
fn step_of(span: f64) -> f64 {
    let mut step = 0.001;
    let mut factors = [2.0, 2.5, 2.0].into_iter().cycle();
    while span / step > MARKS_MAX && step < 1e9 {
        step *= factors.next().unwrap_or(10.0);
    }
    step
}

/// Formats `value` with the precision of `step`.
fn decimal(value: f64, step: f64) -> String {
    let whole = |step: f64| (step - step.round()).abs() < 1e-9;
    let decimals = [0.0_f64, 1.0, 2.0, 3.0]
        .into_iter()
        .zip(0..)
        .find(|&(_, decimals)| whole(step * 10_f64.powi(decimals)));
    let decimals = decimals.map_or(3, |(_, decimals)| decimals);
    format!("{value:.*}", usize::try_from(decimals).unwrap_or(3))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plot(points: Vec<(f64, f64)>) -> String {
        let line = PlotLine {
            name: "it".to_owned(),
            colour: "#123456",
            stroke: Stroke::Solid,
            points,
        };
        let plot = Plot {
            title: "title",
            subtitle: "subtitle",
            y_label: "value",
            y_from: 0.0,
            lines: vec![line],
        };
        plot.svg()
    }

    #[test]
    fn ticks_are_round_and_few() {
        for (span, step) in [(1.0, 0.2), (1.97, 0.5), (2.0, 0.5), (7.9, 1.0), (40.0, 5.0)] {
            assert!(
                (step_of(span) - step).abs() < 1e-9,
                "{span}: {}",
                step_of(span)
            );
        }
        assert_eq!(decimal(1.25, 0.25), "1.25");
        assert_eq!(decimal(1.5, 0.5), "1.5");
        assert_eq!(decimal(10.0, 5.0), "10");
    }

    #[test]
    fn points_match_axes_with_infinity_after_the_break() {
        let svg = plot(vec![(1.0, 2.0), (3.0, 0.0), (f64::INFINITY, 1.0)]);
        assert!(svg.contains("points=\"66.0,92.0 628.0,392.0\""), "{svg}");
        assert!(svg.contains("cx=\"686.0\" cy=\"242.0\""), "{svg}");
        assert!(svg.contains("alpha \u{221e}: 1.000"), "{svg}");
        assert!(svg.starts_with("<svg") && svg.ends_with("</svg>\n"));
    }

    #[test]
    fn empty_plot_has_axes() {
        let svg = plot(Vec::new());
        assert!(
            svg.contains("alpha: bound on") && !svg.contains("NaN"),
            "{svg}"
        );
    }
}
