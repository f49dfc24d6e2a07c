"""A Cinder driver for Spline: `volume_driver = spline_cinder.driver.SplineDriver`."""
