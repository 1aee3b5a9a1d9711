"""Who is in a job, and how ranks find it, leave it and are admitted."""
