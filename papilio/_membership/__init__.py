"""Who is in a job, and how ranks leave it and are admitted."""
