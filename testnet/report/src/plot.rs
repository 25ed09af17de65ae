//! Standalone SVG line plots with axes and a legend.
//!
//! A point at infinity is drawn at the right, after an axis break. The segment that leads there is
//! thin, because it contains no measurements.

use crate::console::Append;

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
pub struct Plot<'a> {
    pub title: &'a str,
    pub subtitle: &'a str,
    pub x_label: &'a str,
    pub y_label: &'a str,
    /// The values at which the axes start.
    pub origin: (f64, f64),
    pub lines: Vec<PlotLine>,
}

/// A line whose last point may be at infinity. The legend omits it if its name is empty.
#[derive(Debug)]
pub struct PlotLine {
    pub name: String,
    pub colour: &'static str,
    pub stroke: Stroke,
    pub points: Vec<(f64, f64)>,
}

/// How a line is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stroke {
    /// With a dot at each point.
    Solid,
    /// With a dot at each point.
    Dashed,
    /// A reference line without dots.
    Dotted,
    /// A solid line without dots.
    Plain,
    /// A ring around each point, without a line.
    Rings,
}

impl Stroke {
    const fn pattern(self) -> &'static str {
        match self {
            Self::Solid | Self::Plain => "",
            Self::Rings => " stroke-opacity=\"0\"",
            Self::Dashed => " stroke-dasharray=\"7 4\"",
            Self::Dotted => " stroke-dasharray=\"2 4\" stroke-linecap=\"round\"",
        }
    }
}

/// Maps values to plot coordinates.
#[derive(Clone, Copy, Debug)]
struct Scale {
    x_from: f64,
    /// Largest finite x value.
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
            LEFT + (end - LEFT) * (knob - self.x_from) / (self.x_to - self.x_from)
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
    pub fn svg(&self) -> String {
        let (x_from, y_from) = self.origin;
        let legend = LEGEND * self.named_lines().count() as f64;
        let height = HEIGHT + legend;
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let finite = points().map(|point| point.0).filter(|x| x.is_finite());
        let values = points().map(|point| point.1).filter(|y| y.is_finite());
        let top = values.fold(y_from, f64::max);
        let step = step_of(top - y_from);
        let scale = Scale {
            x_from,
            x_to: finite.fold(x_from + 0.5, f64::max),
            y_from,
            // Do not add a tick for a value that barely exceeds the last one.
            y_to: y_from + step * ((top - y_from) / step - 0.05).ceil().max(1.0),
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
        x_axis(&mut svg, scale, self.x_label);
        if points().any(|point| point.0.is_infinite()) {
            axis_break(&mut svg, scale);
        }
        let dotted = |line: &&PlotLine| line.stroke == Stroke::Dotted;
        let below = self.lines.iter().filter(dotted);
        for line in below.chain(self.lines.iter().filter(|line| !dotted(line))) {
            line.draw(&mut svg, scale);
        }
        svg.push_str("</svg>\n");
        svg
    }

    fn named_lines(&self) -> impl Iterator<Item = &PlotLine> {
        self.lines.iter().filter(|line| !line.name.is_empty())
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
        for line in self.named_lines() {
            let PlotLine { colour, stroke, .. } = *line;
            writeln!(
                svg,
                "<path d=\"M{LEFT} {:.1}h34\" stroke=\"{colour}\" stroke-width=\"2.2\"{}/>",
                y - 4.5,
                stroke.pattern()
            );
            text(svg, (LEFT + 44.0, y), "", &line.name);
            y += LEGEND;
        }
    }
}

impl PlotLine {
    pub fn new(
        name: &str,
        colour: &'static str,
        stroke: Stroke,
        points: impl IntoIterator<Item = (f64, f64)>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            colour,
            stroke,
            points: points.into_iter().collect(),
        }
    }

    fn draw(&self, svg: &mut String, scale: Scale) {
        let Self { colour, stroke, .. } = *self;
        let at = |&(x, y): &(f64, f64)| (scale.x(x), scale.y(y));
        let finite = self.points.iter().filter(|point| point.0.is_finite());
        let places: Vec<(f64, f64)> = finite.map(at).collect();
        let joined: Vec<String> = places
            .iter()
            .map(|(x, y)| format!("{x:.1},{y:.1}"))
            .collect();
        writeln!(
            svg,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2.2\" \
             stroke-linejoin=\"round\"{}/>",
            joined.join(" "),
            stroke.pattern()
        );
        let beyond = self.points.last().filter(|point| point.0.is_infinite());
        if let (Some((x, y)), Some((to_x, to_y))) = (places.last(), beyond.map(at)) {
            writeln!(
                svg,
                "<path d=\"M{x:.1} {y:.1}L{to_x:.1} {to_y:.1}\" stroke=\"{colour}\" \
                 stroke-width=\"1\" stroke-dasharray=\"1 3\"/>"
            );
        }
        for point in &self.points {
            let ((x, y), (knob, value)) = (at(point), *point);
            let (radius, fill, edge) = match stroke {
                Stroke::Dotted | Stroke::Plain => continue,
                Stroke::Dashed => (3.6, "#ffffff", colour),
                Stroke::Solid => (3.6, colour, "#ffffff"),
                Stroke::Rings => (8.0, "none", colour),
            };
            writeln!(
                svg,
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{radius}\" fill=\"{fill}\" \
                 stroke=\"{edge}\" stroke-width=\"1.2\"><title>{knob}: {value:.3}</title>\
                 </circle>"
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
        writeln!(
            svg,
            "<path d=\"M{LEFT} {y:.1}H{:.1}\" stroke=\"{colour}\"/>",
            scale.x(f64::INFINITY) + 14.0
        );
        let style = format!("text-anchor=\"end\" fill=\"{GREY}\"");
        text(svg, (LEFT - 9.0, y + 4.5), &style, &decimal(value, step));
        mark += 1.0;
    }
    let middle = f64::midpoint(scale.top, scale.bottom());
    let turned = format!("text-anchor=\"middle\" transform=\"rotate(-90 18 {middle:.1})\"");
    text(svg, (18.0, middle), &turned, label);
}

/// Draws the x axis with its ticks and labels.
fn x_axis(svg: &mut String, scale: Scale, label: &str) {
    let step = step_of(scale.x_to - scale.x_from);
    let mut value = scale.x_from;
    while value < scale.x_to + 0.01 * step {
        x_tick(svg, scale, value, &decimal(value, step));
        value += step;
    }
    let place = (f64::midpoint(LEFT, WIDTH - RIGHT), scale.bottom() + 44.0);
    text(svg, place, "text-anchor=\"middle\"", label);
}

fn x_tick(svg: &mut String, scale: Scale, value: f64, name: &str) {
    let (x, y) = (scale.x(value), scale.bottom());
    writeln!(svg, "<path d=\"M{x:.1} {y:.1}v5\" stroke=\"#9aa5b1\"/>");
    let style = format!("text-anchor=\"middle\" fill=\"{GREY}\"");
    text(svg, (x, y + 20.0), &style, name);
}

/// Draws the tick of infinity, and the break before it.
fn axis_break(svg: &mut String, scale: Scale) {
    x_tick(svg, scale, f64::INFINITY, "\u{221e}");
    let bottom = scale.bottom();
    let gap = f64::midpoint(scale.x(scale.x_to), scale.x(f64::INFINITY));
    writeln!(
        svg,
        "<path d=\"M{:.1} {:.1}l6 -10h5l-6 10z\" fill=\"#ffffff\"/>\
         <path d=\"M{:.1} {:.1}l6 -10m5 0l-6 10\" stroke=\"#9aa5b1\"/>",
        gap - 5.5,
        bottom + 5.0,
        gap - 5.5,
        bottom + 5.0
    );
}

/// Draws text. It never comes from user input, so it needs no escaping.
fn text(svg: &mut String, (x, y): (f64, f64), style: &str, what: &str) {
    writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" {style}>{what}</text>");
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
        let line = PlotLine::new("it", "#123456", Stroke::Solid, points);
        let plot = Plot {
            title: "title",
            subtitle: "subtitle",
            y_label: "value",
            x_label: "knob",
            origin: (1.0, 0.0),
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
        assert!(svg.contains("inf: 1.000"), "{svg}");
        assert!(svg.starts_with("<svg") && svg.ends_with("</svg>\n"));
    }

    #[test]
    fn empty_plot_has_axes() {
        let svg = plot(Vec::new());
        assert!(svg.contains(">knob<") && !svg.contains("NaN"), "{svg}");
    }
}
