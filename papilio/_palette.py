"""The colours and markers of all plots."""

# Okabe and Ito's palette: distinguishable with any colour vision, and in grey by marker.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9")
MARKERS = ("o", "s", "^", "D", "v", "P")
GREY = "#666666"
